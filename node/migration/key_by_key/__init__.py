"""Key-by-key migration: MIGRATE, and the waits of MIGRATING and IMPORTING slots."""
