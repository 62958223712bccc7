-- The system relations, with the columns that PostgreSQL 16 has. Those without `pg_` are in `information_schema`.
--
-- An INSERT gives a relation its records, and is matched with the columns by name. A column that it leaves out is
-- false, 0 in `pg_catalog`, or else NULL. system.rs builds the relations that begin with `pg_tidemark`.

CREATE TABLE pg_namespace (oid oid, nspname text, nspowner oid, nspacl text[]);
INSERT INTO pg_namespace
SELECT DISTINCT schema_oid AS oid, schema AS nspname, 10 AS nspowner FROM pg_tidemark_relations
UNION ALL VALUES (11, 'pg_catalog', 10), (13, 'information_schema', 10);

CREATE TABLE pg_class (
    oid oid, relname text, relnamespace oid, reltype oid, reloftype oid, relowner oid, relam oid, relfilenode oid,
    reltablespace oid, relpages int4, reltuples float8, relallvisible int4, reltoastrelid oid, relhasindex bool,
    relisshared bool, relpersistence text, relkind text, relnatts int2, relchecks int2, relhasrules bool,
    relhastriggers bool, relhassubclass bool, relrowsecurity bool, relforcerowsecurity bool, relispopulated bool,
    relreplident text, relispartition bool, relrewrite oid, relfrozenxid int8, relminmxid int8, relacl text[],
    reloptions text[], relpartbound text
);
INSERT INTO pg_class
SELECT oid, name AS relname, schema_oid AS relnamespace, 10 AS relowner, 2 AS relam, -1 AS reltuples,
    'p' AS relpersistence, 'r' AS relkind, 'd' AS relreplident
FROM pg_tidemark_relations;

CREATE TABLE pg_attribute (
    attrelid oid, attname text, atttypid oid, attstattarget int4, attlen int2, attnum int2, attndims int4,
    attcacheoff int4, atttypmod int4, attbyval bool, attalign text, attstorage text, attcompression text,
    attnotnull bool, atthasdef bool, atthasmissing bool, attidentity text, attgenerated text, attisdropped bool,
    attislocal bool, attinhcount int4, attcollation oid, attacl text[], attoptions text[], attfdwoptions text[],
    attmissingval text[]
);
INSERT INTO pg_attribute
SELECT relation AS attrelid, name AS attname, type AS atttypid, bytes AS attlen, number AS attnum, -1 AS atttypmod,
    NOT is_nullable AS attnotnull, '' AS attidentity, '' AS attgenerated, '' AS attcompression, 'p' AS attstorage,
    true AS attislocal, -1 AS attstattarget
FROM pg_tidemark_columns;

CREATE TABLE pg_type (
    oid oid, typname text, typnamespace oid, typowner oid, typlen int2, typbyval bool, typtype text,
    typcategory text, typispreferred bool, typisdefined bool, typdelim text, typrelid oid, typsubscript regproc,
    typelem oid, typarray oid, typinput regproc, typoutput regproc, typreceive regproc, typsend regproc,
    typmodin regproc, typmodout regproc, typanalyze regproc, typalign text, typstorage text, typnotnull bool,
    typbasetype oid, typtypmod int4, typndims int4, typcollation oid, typdefaultbin text, typdefault text,
    typacl text[]
);
INSERT INTO pg_type
SELECT *, 11 AS typnamespace, 10 AS typowner, 'b' AS typtype, true AS typisdefined, ',' AS typdelim, -1 AS typtypmod
FROM (
    SELECT oid, name, bytes, category, 0::oid, array_oid, oid, oid, oid FROM pg_tidemark_types
    UNION ALL SELECT array_oid, '_' || name, -1, 'A', oid, 0, 2, 1, 1 FROM pg_tidemark_types
) t (oid, typname, typlen, typcategory, typelem, typarray, typinput, typreceive, typsend);

CREATE TABLE pg_proc (
    oid oid, proname text, pronamespace oid, proowner oid, prolang oid, procost float8, prorows float8,
    provariadic oid, prosupport regproc, prokind text, prosecdef bool, proleakproof bool, proisstrict bool,
    proretset bool, provolatile text, proparallel text, pronargs int2, pronargdefaults int2, prorettype oid,
    proargtypes oid[], proallargtypes oid[], proargmodes text[], proargnames text[], proargdefaults text,
    protrftypes oid[], prosrc text, probin text, prosqlbody text, proconfig text[], proacl text[]
);
INSERT INTO pg_proc
SELECT oid, name AS proname, 11 AS pronamespace, 10 AS proowner, 'f' AS prokind, to_regtype(result) AS prorettype
FROM pg_tidemark_functions;

CREATE TABLE pg_database (
    oid oid, datname text, datdba oid, encoding int4, datlocprovider text, datistemplate bool, datallowconn bool,
    datconnlimit int4, datfrozenxid int8, datminmxid int8, dattablespace oid, datcollate text, datctype text,
    daticulocale text, datcollversion text, datacl text[]
);
INSERT INTO pg_database
SELECT 1 AS oid, current_database() AS datname, 10 AS datdba, 6 AS encoding, 'c' AS datlocprovider,
    true AS datallowconn, -1 AS datconnlimit, 'C' AS datcollate, 'C.UTF-8' AS datctype;

CREATE TABLE pg_roles (
    rolname text, rolsuper bool, rolinherit bool, rolcreaterole bool, rolcreatedb bool, rolcanlogin bool,
    rolreplication bool, rolconnlimit int4, rolpassword text, rolvaliduntil timestamptz, rolbypassrls bool,
    rolconfig text[], oid oid
);
INSERT INTO pg_roles
SELECT 10 AS oid, current_user AS rolname, true AS rolinherit, true AS rolcanlogin, -1 AS rolconnlimit;

CREATE TABLE pg_user (
    usename text, usesysid oid, usecreatedb bool, usesuper bool, userepl bool, usebypassrls bool, passwd text,
    valuntil timestamptz, useconfig text[]
);
INSERT INTO pg_user
SELECT 10 AS usesysid, current_user AS usename;

CREATE TABLE pg_am (oid oid, amname text, amhandler regproc, amtype text);
INSERT INTO pg_am
SELECT 2 AS oid, 'heap' AS amname, 't' AS amtype;

CREATE TABLE pg_tables (
    schemaname text, tablename text, tableowner text, tablespace text, hasindexes bool, hasrules bool,
    hastriggers bool, rowsecurity bool
);
INSERT INTO pg_tables
SELECT schema AS schemaname, name AS tablename, current_user AS tableowner FROM pg_tidemark_relations;

CREATE TABLE pg_settings (name text, setting text, unit text);
INSERT INTO pg_settings
SELECT * FROM pg_tidemark_settings;

CREATE TABLE schemata (
    catalog_name text, schema_name text, schema_owner text, default_character_set_catalog text,
    default_character_set_schema text, default_character_set_name text, sql_path text
);
INSERT INTO schemata
SELECT current_database() AS catalog_name, nspname AS schema_name, current_user AS schema_owner FROM pg_namespace;

CREATE TABLE tables (
    table_catalog text, table_schema text, table_name text, table_type text, self_referencing_column_name text,
    reference_generation text, user_defined_type_catalog text, user_defined_type_schema text,
    user_defined_type_name text, is_insertable_into text, is_typed text, commit_action text
);
INSERT INTO tables
SELECT current_database() AS table_catalog, schema AS table_schema, name AS table_name, 'BASE TABLE' AS table_type,
    'NO' AS is_insertable_into, 'NO' AS is_typed
FROM pg_tidemark_relations;

CREATE TABLE columns (
    table_catalog text, table_schema text, table_name text, column_name text, ordinal_position int4,
    column_default text, is_nullable text, data_type text, character_maximum_length int4,
    character_octet_length int4, numeric_precision int4, numeric_precision_radix int4, numeric_scale int4,
    datetime_precision int4, interval_type text, interval_precision int4, character_set_catalog text,
    character_set_schema text, character_set_name text, collation_catalog text, collation_schema text,
    collation_name text, domain_catalog text, domain_schema text, domain_name text, udt_catalog text,
    udt_schema text, udt_name text, scope_catalog text, scope_schema text, scope_name text,
    maximum_cardinality int4, dtd_identifier text, is_self_referencing text, is_identity text,
    identity_generation text, identity_start text, identity_increment text, identity_maximum text,
    identity_minimum text, identity_cycle text, is_generated text, generation_expression text, is_updatable text
);
INSERT INTO columns
SELECT current_database() AS table_catalog, schema AS table_schema, r.name AS table_name, c.name AS column_name,
    number AS ordinal_position, CASE WHEN is_nullable THEN 'YES' ELSE 'NO' END AS is_nullable, sql_name AS data_type,
    CASE t.name WHEN 'text' THEN 1073741824 END AS character_octet_length,
    CASE t.name WHEN 'float8' THEN 53 WHEN 'int8' THEN 64 END AS numeric_precision,
    CASE category WHEN 'N' THEN 2 END AS numeric_precision_radix, CASE t.name WHEN 'int8' THEN 0 END AS numeric_scale,
    CASE category WHEN 'D' THEN 6 END AS datetime_precision, current_database() AS udt_catalog,
    'pg_catalog' AS udt_schema, t.name AS udt_name, number AS dtd_identifier, 'NO' AS is_self_referencing,
    'NO' AS is_identity, 'NO' AS identity_cycle, 'NEVER' AS is_generated, 'NO' AS is_updatable
FROM pg_tidemark_columns c JOIN pg_tidemark_relations r ON r.oid = relation JOIN pg_tidemark_types t ON t.oid = type
ORDER BY schema, r.name, number;

CREATE TABLE character_sets (
    character_set_catalog text, character_set_schema text, character_set_name text, character_repertoire text,
    form_of_use text, default_collate_catalog text, default_collate_schema text, default_collate_name text
);
INSERT INTO character_sets
SELECT 'UTF8' AS character_set_name, 'UCS' AS character_repertoire, 'UTF8' AS form_of_use;

-- Tidemark has nothing of these kinds.

CREATE TABLE constraint_column_usage (
    table_catalog text, table_schema text, table_name text, column_name text, constraint_catalog text,
    constraint_schema text, constraint_name text
);
CREATE TABLE key_column_usage (
    constraint_catalog text, constraint_schema text, constraint_name text, table_catalog text, table_schema text,
    table_name text, column_name text, ordinal_position int4, position_in_unique_constraint int4
);
CREATE TABLE pg_attrdef (oid oid, adrelid oid, adnum int2, adbin text);
CREATE TABLE pg_collation (
    oid oid, collname text, collnamespace oid, collowner oid, collprovider text, collisdeterministic bool,
    collencoding int4, collcollate text, collctype text, colliculocale text, collversion text
);
CREATE TABLE pg_constraint (
    oid oid, conname text, connamespace oid, contype text, condeferrable bool, condeferred bool, convalidated bool,
    conrelid oid, contypid oid, conindid oid, conparentid oid, confrelid oid, confupdtype text, confdeltype text,
    confmatchtype text, conislocal bool, coninhcount int4, connoinherit bool, conkey int2[], confkey int2[],
    conpfeqop oid[], conppeqop oid[], conffeqop oid[], confdelsetcols int2[], conexclop oid[], conbin text
);
CREATE TABLE pg_depend (
    classid oid, objid oid, objsubid int4, refclassid oid, refobjid oid, refobjsubid int4, deptype text
);
CREATE TABLE pg_description (objoid oid, classoid oid, objsubid int4, description text);
CREATE TABLE pg_enum (oid oid, enumtypid oid, enumsortorder float8, enumlabel text);
CREATE TABLE pg_extension (
    oid oid, extname text, extowner oid, extnamespace oid, extrelocatable bool, extversion text, extconfig oid[],
    extcondition text[]
);
CREATE TABLE pg_foreign_table (ftrelid oid, ftserver oid, ftoptions text[]);
CREATE TABLE pg_index (
    indexrelid oid, indrelid oid, indnatts int2, indnkeyatts int2, indisunique bool, indnullsnotdistinct bool,
    indisprimary bool, indisexclusion bool, indimmediate bool, indisclustered bool, indisvalid bool,
    indcheckxmin bool, indisready bool, indislive bool, indisreplident bool, indkey int2[], indcollation oid[],
    indclass oid[], indoption int2[], indexprs text, indpred text
);
CREATE TABLE pg_indexes (schemaname text, tablename text, indexname text, tablespace text, indexdef text);
CREATE TABLE pg_inherits (inhrelid oid, inhparent oid, inhseqno int4, inhdetachpending bool);
CREATE TABLE pg_matviews (
    schemaname text, matviewname text, matviewowner text, tablespace text, hasindexes bool, ispopulated bool,
    definition text
);
CREATE TABLE pg_opclass (
    oid oid, opcmethod oid, opcname text, opcnamespace oid, opcowner oid, opcfamily oid, opcintype oid,
    opcdefault bool, opckeytype oid
);
CREATE TABLE pg_policy (
    oid oid, polname text, polrelid oid, polcmd text, polpermissive bool, polroles oid[], polqual text,
    polwithcheck text
);
CREATE TABLE pg_publication (
    oid oid, pubname text, pubowner oid, puballtables bool, pubinsert bool, pubupdate bool, pubdelete bool,
    pubtruncate bool, pubviaroot bool
);
CREATE TABLE pg_publication_namespace (oid oid, pnpubid oid, pnnspid oid);
CREATE TABLE pg_publication_rel (oid oid, prpubid oid, prrelid oid, prqual text, prattrs int2[]);
CREATE TABLE pg_range (
    rngtypid oid, rngsubtype oid, rngmultitypid oid, rngcollation oid, rngsubopc oid, rngcanonical regproc,
    rngsubdiff regproc
);
CREATE TABLE pg_rewrite (
    oid oid, rulename text, ev_class oid, ev_type text, ev_enabled text, is_instead bool, ev_qual text,
    ev_action text
);
CREATE TABLE pg_sequence (
    seqrelid oid, seqtypid oid, seqstart int8, seqincrement int8, seqmax int8, seqmin int8, seqcache int8,
    seqcycle bool
);
CREATE TABLE pg_stat_user_tables (relid oid, schemaname text, relname text, n_live_tup int8);
CREATE TABLE pg_statistic_ext (
    oid oid, stxrelid oid, stxname text, stxnamespace oid, stxowner oid, stxstattarget int4, stxkeys int2[],
    stxkind text[], stxexprs text
);
CREATE TABLE pg_tablespace (oid oid, spcname text, spcowner oid, spcacl text[], spcoptions text[]);
CREATE TABLE pg_trigger (
    oid oid, tgrelid oid, tgparentid oid, tgname text, tgfoid oid, tgtype int2, tgenabled text, tgisinternal bool,
    tgconstrrelid oid, tgconstrindid oid, tgconstraint oid, tgdeferrable bool, tginitdeferred bool, tgnargs int2,
    tgattr int2[], tgargs bytea, tgqual text, tgoldtable text, tgnewtable text
);
CREATE TABLE pg_views (schemaname text, viewname text, viewowner text, definition text);
CREATE TABLE referential_constraints (
    constraint_catalog text, constraint_schema text, constraint_name text, unique_constraint_catalog text,
    unique_constraint_schema text, unique_constraint_name text, match_option text, update_rule text,
    delete_rule text
);
CREATE TABLE table_constraints (
    constraint_catalog text, constraint_schema text, constraint_name text, table_catalog text, table_schema text,
    table_name text, constraint_type text, is_deferrable text, initially_deferred text, enforced text,
    nulls_distinct text
);
CREATE TABLE views (
    table_catalog text, table_schema text, table_name text, view_definition text, check_option text,
    is_updatable text, is_insertable_into text, is_trigger_updatable text, is_trigger_deletable text,
    is_trigger_insertable_into text
);
