"""Who may do what, as rows: grants, the realms of granted directories, and the roster of machines."""
