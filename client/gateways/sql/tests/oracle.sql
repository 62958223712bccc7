-- What Tidemark has beyond PostgreSQL, in PostgreSQL's terms.
CREATE SCHEMA telemetry;

CREATE FUNCTION measurement(key text) RETURNS text RETURN split_part(key, ',', 1);
CREATE FUNCTION tag(key text, name text) RETURNS text RETURN substring(key FROM ',' || name || '=([^,]*)');
CREATE FUNCTION time_bucket(width interval, moment timestamptz) RETURNS timestamptz
RETURN date_bin(width, moment, '2000-01-03T00:00Z');

CREATE FUNCTION append(values_ anycompatiblearray, value anycompatible) RETURNS anycompatiblearray
LANGUAGE sql AS 'SELECT array_append($1, $2)';
CREATE FUNCTION head(anycompatiblearray) RETURNS anycompatible LANGUAGE sql AS 'SELECT $1[1]';
CREATE FUNCTION tail(anycompatiblearray) RETURNS anycompatible LANGUAGE sql AS 'SELECT $1[cardinality($1)]';
CREATE AGGREGATE first(anycompatible) (SFUNC = append, STYPE = anycompatiblearray, FINALFUNC = head);
CREATE AGGREGATE last(anycompatible) (SFUNC = append, STYPE = anycompatiblearray, FINALFUNC = tail);

-- TimescaleDB's, for floats.
CREATE TYPE reading AS (value float8, moment timestamptz);
CREATE FUNCTION later(kept reading, value float8, moment timestamptz) RETURNS reading
RETURN CASE WHEN (kept).moment > moment THEN kept ELSE (value, moment)::reading END;
CREATE FUNCTION value_of(kept reading) RETURNS float8 RETURN (kept).value;
CREATE AGGREGATE last(float8, timestamptz) (SFUNC = later, STYPE = reading, FINALFUNC = value_of);
