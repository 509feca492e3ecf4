-- Notes each transaction that writes a payment, a charge, or a row of Tenure for an Idempotency-Key. The leader writes other rows.
CREATE TABLE writes (transaction BIGINT);

CREATE FUNCTION note_write() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    IF TG_TABLE_NAME NOT LIKE 'tenure%' OR concat(OLD, NEW) LIKE '%' || encode('idempotency', 'hex') || '%' THEN
        INSERT INTO writes VALUES (txid_current());
    END IF;
    RETURN NULL;
END $$;

DO $$ DECLARE name TEXT; BEGIN
    FOR name IN SELECT tablename FROM pg_tables WHERE tablename LIKE 'tenure%' OR tablename IN ('payments', 'charges') LOOP
        EXECUTE format('CREATE TRIGGER noted AFTER INSERT OR UPDATE OR DELETE ON %I FOR EACH ROW EXECUTE FUNCTION note_write()', name);
    END LOOP;
END $$;
