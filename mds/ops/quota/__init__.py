"""Operations on quotas, and on what counts towards them."""
