SET 'parallelism.default' = '2';
SET 'execution.checkpointing.interval' = '200 ms';
SET 'pipeline.generic-types' = 'false';

-- The capture has no snapshot, so each row begins with a partial update.
CREATE TABLE bank (
    `stream` STRING METADATA VIRTUAL, abalance BIGINT, tbalance BIGINT, bbalance BIGINT, delta BIGINT
) WITH (
    'connector' = 'millrace', 'addresses' = 'API', 'format' = 'json',
    'scan.prefix' = 'public.pgbench_', 'scan.consumer' = 'tpcb',
    'scan.insert-only' = 'public.pgbench_history', 'scan.accept-partial-rows' = 'true'
);

CREATE VIEW millrace_accounts AS SELECT abalance FROM bank WHERE `stream` = 'public.pgbench_accounts';
CREATE VIEW millrace_tellers AS SELECT tbalance FROM bank WHERE `stream` = 'public.pgbench_tellers';
CREATE VIEW millrace_branches AS SELECT bbalance FROM bank WHERE `stream` = 'public.pgbench_branches';
CREATE VIEW millrace_history AS SELECT delta FROM bank WHERE `stream` = 'public.pgbench_history';

CREATE TABLE topic (name STRING PRIMARY KEY NOT ENFORCED) WITH (
    'connector' = 'upsert-kafka', 'properties.bootstrap.servers' = 'localhost:9092',
    'key.format' = 'raw', 'value.format' = 'json', 'value.fields-include' = 'EXCEPT_KEY',
    'properties.isolation.level' = 'read_committed'
);

CREATE TABLE kafka_accounts (abalance BIGINT) WITH ('topic' = 'public.pgbench_accounts') LIKE topic;
CREATE TABLE kafka_tellers (tbalance BIGINT) WITH ('topic' = 'public.pgbench_tellers') LIKE topic;
CREATE TABLE kafka_branches (bbalance BIGINT) WITH ('topic' = 'public.pgbench_branches') LIKE topic;
CREATE TABLE kafka_history (delta BIGINT) WITH (
    'connector' = 'kafka', 'properties.bootstrap.servers' = 'localhost:9092', 'format' = 'json',
    'topic' = 'public.pgbench_history', 'scan.startup.mode' = 'earliest-offset',
    'properties.isolation.level' = 'read_committed'
);

-- A repeated upsert would go unnoticed, so the history is also copied to a stream.
CREATE TABLE deltas (delta BIGINT) WITH (
    'connector' = 'millrace', 'addresses' = 'API', 'format' = 'json',
    'streams' = 'deltas', 'sink.name' = 'deltas'
);

CREATE TABLE history WITH ('streams' = 'public.pgbench_history', 'scan.insert-only' = '*') LIKE deltas;

INSERT INTO deltas SELECT delta FROM history;
