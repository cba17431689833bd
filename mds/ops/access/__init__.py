"""Operations on who may do what: grants, and the realms of granted directories."""
