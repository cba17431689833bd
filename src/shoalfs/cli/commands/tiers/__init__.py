"""`shoal tier`, `shoal warmup` and `shoal pin`: moving data between pools."""
