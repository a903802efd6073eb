-- The application inserts an event in the transaction that changes its own tables.
CREATE TABLE outbox (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    -- Unlike the ID, it is not reused after the database is restored or created again.
    idempotency_key uuid NOT NULL DEFAULT gen_random_uuid(),
    key text NOT NULL,
    payload jsonb NOT NULL,
    -- The topic would reject a larger record, and later ones would overtake it.
    CHECK (octet_length(key) + octet_length(payload::text) <= 1000000)
);

-- The sink's rows. Nothing here would reject a duplicate.
CREATE TABLE events (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    topic text NOT NULL,
    partition integer NOT NULL,
    -- The record's offset, or the ID that a repair has given it. Its corrections name it by this.
    record_id bigint NOT NULL,
    key text,
    payload jsonb
);
CREATE INDEX ON events (topic, partition, record_id);

-- How far each program has got in each partition.
CREATE TABLE logmill_offsets (
    program text,
    topic text,
    partition integer,
    next_offset bigint NOT NULL,
    PRIMARY KEY (program, topic, partition)
);
