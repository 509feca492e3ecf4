CREATE TABLE IF NOT EXISTS payments (
    id       BIGSERIAL PRIMARY KEY,
    customer TEXT NOT NULL,
    cents    BIGINT NOT NULL
);

CREATE TABLE IF NOT EXISTS charges (
    id    BIGSERIAL PRIMARY KEY,
    cents BIGINT NOT NULL
);

CREATE TABLE IF NOT EXISTS shipments (
    order_id BIGINT PRIMARY KEY,
    receipt  TEXT, -- NULL until the order is shipped
    fence    BIGINT NOT NULL
);

-- One row, which only the leader writes.
CREATE TABLE IF NOT EXISTS totals (
    id    INT PRIMARY KEY,
    shipped  BIGINT NOT NULL DEFAULT 0,
    fence BIGINT NOT NULL DEFAULT 0
);
INSERT INTO totals (id) VALUES (1) ON CONFLICT DO NOTHING;
