-- The database records who writes what, in its own order. Each process has another application_name.
CREATE TABLE shipment_writes (turn BIGSERIAL, order_id BIGINT, writer TEXT, shipped BOOLEAN);
CREATE TABLE leader_writes (turn BIGSERIAL, writer TEXT);

CREATE FUNCTION record_shipment() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    -- The test holds this lock to stop a shipment at its first write.
    PERFORM pg_advisory_xact_lock_shared(NEW.order_id);
    INSERT INTO shipment_writes (order_id, writer, shipped)
    VALUES (NEW.order_id, current_setting('application_name'), NEW.receipt IS NOT NULL);
    RETURN NEW;
END $$;
-- A BEFORE trigger sees every attempt to begin, also one that the fence refuses.
CREATE TRIGGER began BEFORE INSERT ON shipments FOR EACH ROW EXECUTE FUNCTION record_shipment();
CREATE TRIGGER finished AFTER UPDATE OF receipt ON shipments FOR EACH ROW EXECUTE FUNCTION record_shipment();

CREATE FUNCTION record_leader() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO leader_writes (writer) VALUES (current_setting('application_name'));
    RETURN NULL;
END $$;
-- A statement trigger also sees the writes that the fence refuses.
CREATE TRIGGER led BEFORE UPDATE ON totals FOR EACH STATEMENT EXECUTE FUNCTION record_leader();

-- The first write for an order begins its shipment, and the second must finish it. Later requests only read the receipt.
CREATE VIEW histories AS
SELECT order_id, array_agg(shipped ORDER BY turn) AS shipped, array_agg(writer ORDER BY turn) AS writers
FROM shipment_writes GROUP BY order_id;

CREATE VIEW cut_off AS SELECT * FROM histories WHERE true <> ALL (shipped);

CREATE VIEW overlapped AS SELECT * FROM histories
WHERE true = ANY (shipped) AND (NOT shipped[2] OR writers[1] <> writers[2] OR true = ANY (shipped[3:]));

-- A cancelled leader can have one statement under way, which only the fence stops. So the last write of each leader does not count.
CREATE VIEW terms AS
SELECT writer, int8range(min(turn), max(turn), '[]') AS turns FROM leader_writes AS w
WHERE turn < (SELECT max(turn) FROM leader_writes WHERE writer = w.writer) GROUP BY writer;

CREATE VIEW overlapping_terms AS
SELECT a.writer AS one, b.writer AS other FROM terms AS a JOIN terms AS b ON a.writer < b.writer AND a.turns && b.turns;
