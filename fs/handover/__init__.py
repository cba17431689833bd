"""What the process of a mount keeps outside of itself, and how its successor goes on from there."""
