SET 'parallelism.default' = '2';
SET 'execution.checkpointing.interval' = '2 s';

-- A template for the tables with a key.
CREATE TABLE topic (name STRING NOT NULL) WITH (
    'connector' = 'upsert-kafka', 'properties.bootstrap.servers' = 'localhost:9092',
    'key.format' = 'raw', 'value.format' = 'json', 'value.fields-include' = 'EXCEPT_KEY'
);

CREATE TABLE accounts (abalance BIGINT, PRIMARY KEY (name) NOT ENFORCED)
WITH ('topic' = 'public.pgbench_accounts') LIKE topic;

CREATE TABLE tellers (tbalance BIGINT, PRIMARY KEY (name) NOT ENFORCED)
WITH ('topic' = 'public.pgbench_tellers') LIKE topic;

CREATE TABLE branches (bbalance BIGINT, PRIMARY KEY (name) NOT ENFORCED)
WITH ('topic' = 'public.pgbench_branches') LIKE topic;

CREATE TABLE history (aid STRING, tid STRING, bid STRING, delta BIGINT) WITH (
    'connector' = 'kafka', 'properties.bootstrap.servers' = 'localhost:9092', 'properties.group.id' = 'tpcb',
    'topic' = 'public.pgbench_history', 'scan.startup.mode' = 'earliest-offset', 'format' = 'json'
);

CREATE VIEW changes AS
SELECT name, delta FROM history
CROSS JOIN UNNEST(ARRAY['accounts,' || aid, 'tellers,' || tid, 'branches,' || bid]) AS changed (name);

-- By default, a sink takes new transactional ids for each checkpoint and probes for old ones on recovery.
CREATE TABLE balances (changes BIGINT, balance BIGINT, PRIMARY KEY (name) NOT ENFORCED) WITH (
    'topic' = 'balances',
    'sink.delivery-guarantee' = 'exactly-once', 'sink.transactional-id-prefix' = 'balances'
) LIKE topic;

-- With POOLING, it reuses ids and finds old transactions through the admin API.
CREATE TABLE deltas (delta BIGINT) WITH (
    'connector' = 'kafka', 'topic' = 'deltas', 'key.fields' = 'name',
    'sink.delivery-guarantee' = 'exactly-once', 'sink.transactional-id-prefix' = 'deltas',
    'sink.transaction-naming-strategy' = 'POOLING'
) LIKE topic;

CREATE TABLE sums (total BIGINT, PRIMARY KEY (name) NOT ENFORCED) WITH (
    'topic' = 'sums',
    'sink.delivery-guarantee' = 'exactly-once', 'sink.transactional-id-prefix' = 'sums',
    'sink.transaction-naming-strategy' = 'POOLING'
) LIKE topic;

INSERT INTO deltas SELECT name, delta FROM changes;

INSERT INTO balances SELECT name, COUNT(*), SUM(delta) FROM changes GROUP BY name;

INSERT INTO sums SELECT name, SUM(amount) FROM (
    SELECT CAST('history' AS STRING) AS name, delta AS amount FROM history
    UNION ALL SELECT 'accounts', abalance FROM accounts
    UNION ALL SELECT 'tellers', tbalance FROM tellers
    UNION ALL SELECT 'branches', bbalance FROM branches
) GROUP BY name;
