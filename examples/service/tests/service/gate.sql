-- The test holds the lock of an amount to stop its payment: an odd one at its insert, and an even
-- one inside its commit, which the server finishes even if the replica dies.
CREATE FUNCTION wait_at_gate() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    PERFORM pg_advisory_xact_lock_shared(NEW.cents);
    RETURN NULL;
END $$;
CREATE TRIGGER inserting AFTER INSERT ON payments
FOR EACH ROW WHEN (NEW.cents % 2 = 1) EXECUTE FUNCTION wait_at_gate();
CREATE CONSTRAINT TRIGGER committing AFTER INSERT ON payments INITIALLY DEFERRED
FOR EACH ROW EXECUTE FUNCTION wait_at_gate();
CREATE TRIGGER inserting AFTER INSERT ON charges
FOR EACH ROW WHEN (NEW.cents % 2 = 1) EXECUTE FUNCTION wait_at_gate();
CREATE CONSTRAINT TRIGGER committing AFTER INSERT ON charges INITIALLY DEFERRED
FOR EACH ROW EXECUTE FUNCTION wait_at_gate();
