-- One JSON object for each user table. $1 is the publication, $2 whether old rows must be complete, and $3
-- whether the ingester maintains the publication. The key is the replica identity's index, or else the
-- primary key unless that is deferrable. Generated columns are not replicated.
WITH published AS MATERIALIZED (
    SELECT schemaname, tablename FROM pg_publication_tables WHERE pubname = $1
)
SELECT json_build_object(
    'name', json_build_object('schema', n.nspname, 'name', c.relname),
    'is_published', p.tablename IS NOT NULL,
    'definition', json_build_object(
        'columns', coalesce(a.list, '[]'),
        'key', coalesce(a.key, '[]'),
        'parents', ARRAY(
            SELECT pn.nspname || '.' || pc.relname
            FROM pg_partition_ancestors(c.oid) ancestor
            JOIN pg_class pc ON pc.oid = ancestor.relid AND pc.oid <> c.oid
            JOIN pg_namespace pn ON pn.oid = pc.relnamespace),
        'relation', json_build_object(
            'oid', c.oid::int8, 'membership', coalesce(m.revision, 0), 'column_count', c.relnatts,
            'file', c.relfilenode::int8, 'revision', coalesce(a.revision, 0))),
    'blocker', CASE
        WHEN c.relpersistence = 'u'
            THEN format('it is unlogged; run ALTER TABLE %s SET LOGGED', c.oid::regclass)
        WHEN NOT $3 AND p.tablename IS NULL
            THEN format('it is not published; run ALTER PUBLICATION %I ADD TABLE %s', $1, c.oid::regclass)
        WHEN $3 AND p.tablename IS NULL AND NOT pg_has_role(c.relowner, 'USAGE')
            THEN 'only its owner can publish it; connect as the owner, or use --publication'
        WHEN NOT (has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT'))
            THEN 'the role cannot read it; grant SELECT on it and USAGE on its schema'
        WHEN row_security_active(c.oid)
            THEN format('it has row security; run ALTER ROLE %I BYPASSRLS', current_user)
        WHEN m.is_filtered
            THEN 'the publication has a row filter or column list for it; publish the whole table'
        WHEN c.relreplident <> 'f' AND ($2 OR a.key IS NULL)
            THEN format('%s; run ALTER TABLE %s REPLICA IDENTITY FULL',
                CASE WHEN $2 THEN '--format debezium needs its old rows' ELSE 'it has no usable key' END,
                c.oid::regclass)
    END)
FROM pg_class c
JOIN pg_namespace n ON n.oid = c.relnamespace
LEFT JOIN published p ON (p.schemaname, p.tablename) = (n.nspname, c.relname)
CROSS JOIN LATERAL (
    SELECT sum(pub.xmin::text::int8 + coalesce(r.oid::int8, 0)) AS revision,
        bool_or(coalesce(to_jsonb(r) ->> 'prqual', to_jsonb(r) ->> 'prattrs') IS NOT NULL) AS is_filtered
    FROM pg_publication pub
    LEFT JOIN pg_publication_rel r ON r.prpubid = pub.oid
        AND r.prrelid = ANY (c.oid || ARRAY(SELECT relid::oid FROM pg_partition_ancestors(c.oid)))
    WHERE pub.pubname = $1
) m
LEFT JOIN pg_index i
    ON i.indrelid = c.oid AND i.indimmediate AND i.indisvalid
    AND CASE c.relreplident WHEN 'i' THEN i.indisreplident WHEN 'n' THEN false ELSE i.indisprimary END
    AND NOT EXISTS (
        SELECT FROM pg_attribute WHERE attrelid = c.oid AND attnum = ANY (i.indkey) AND attgenerated <> '')
CROSS JOIN LATERAL (
    SELECT json_agg(json_build_object('name', attname, 'kind', atttypid::text) ORDER BY attnum) AS list,
        json_agg(attname ORDER BY attnum)
            FILTER (WHERE attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1])) AS key,
        sum(xmin::text::int8) AS revision
    FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
) a
WHERE c.relkind = 'r' AND c.relpersistence <> 't' AND n.nspname NOT IN ('pg_catalog', 'information_schema')
ORDER BY n.nspname, c.relname
