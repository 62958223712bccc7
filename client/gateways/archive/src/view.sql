WITH
  puts AS (
    {puts}),
  others AS (SELECT * FROM {archive} WHERE {is_delete}),
  deletes AS (
    SELECT operation, row, family, qualifier, epoch, hlc, origin, snapshot, greatest(hlc - 1, snapshot) AS reach,
      coalesce(since, TIMESTAMP '1900-01-01') AS since, coalesce(until, TIMESTAMP '290000-01-01') AS until, end_row,
      coalesce(value_int64, -1) AS after_hlc
    FROM others o
    ANTI JOIN (SELECT * FROM others WHERE operation = 'undo') u
      ON o.hlc = u.hlc AND o.origin = u.origin AND o.row = u.row AND o.end_row IS NOT DISTINCT FROM u.end_row
      AND o.family IS NOT DISTINCT FROM u.family AND o.qualifier IS NOT DISTINCT FROM u.qualifier
      AND o.since IS NOT DISTINCT FROM u.since AND o.until IS NOT DISTINCT FROM u.until),
  ranked AS (
    SELECT p.*, row_number() OVER (
      PARTITION BY {day}p.row_hex, p.row, p.family, p.qualifier, p.timestamp
      ORDER BY p.epoch DESC, p.hlc DESC, p.origin DESC) AS place
    FROM puts p
    ANTI JOIN (SELECT * FROM deletes WHERE operation = 'delete' AND qualifier IS NOT NULL) c
      ON p.row = c.row AND p.family = c.family AND p.qualifier = c.qualifier
      AND p.timestamp >= c.since AND p.timestamp < c.until AND (p.epoch, p.hlc, p.origin) < (c.epoch, c.hlc, c.origin)
      AND p.snapshot <= c.reach AND p.hlc > c.after_hlc
    ANTI JOIN (SELECT * FROM deletes WHERE operation = 'delete' AND qualifier IS NULL) d
      ON p.row = d.row AND p.family >= coalesce(d.family, '') AND p.family <= coalesce(d.family, '~')
      AND p.timestamp >= d.since AND p.timestamp < d.until AND (p.epoch, p.hlc, p.origin) < (d.epoch, d.hlc, d.origin)
      AND p.snapshot <= d.reach AND p.hlc > d.after_hlc
    ANTI JOIN (SELECT * FROM deletes WHERE operation = 'delete_range') r
      ON p.row >= r.row AND (r.end_row IS NULL OR p.row < r.end_row)
      AND p.timestamp >= r.since AND p.timestamp < r.until AND (p.epoch, p.hlc, p.origin) < (r.epoch, r.hlc, r.origin)
      AND p.snapshot <= r.reach AND p.hlc > r.after_hlc AND p.family = coalesce(r.family, p.family)
    ANTI JOIN (SELECT * FROM deletes WHERE operation = 'snapshot_end') s
      ON p.family = s.family AND p.origin = s.origin AND p.hlc <= s.hlc AND p.snapshot < s.snapshot
      AND p.timestamp >= s.since AND p.timestamp < s.until
      AND p.row >= s.row AND p.row < coalesce(s.end_row, unhex(repeat('FF', 4097))))
SELECT {day}row, family, qualifier, timestamp, value_float64, value_int64, value_bool, value_string, value_bytes,
  row_hex
FROM ranked WHERE place = 1;
