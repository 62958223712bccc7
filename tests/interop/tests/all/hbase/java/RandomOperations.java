// Generates the operations of one round of Differential.
//
// They avoid these differences, which docs/guides/hbase.md lists:
//   - HBase hides a put behind an earlier delete with the same or a later timestamp. Puts here are newer than deletes.
//   - HBase shows versions beyond a family's limit after a newer version is deleted, or if a time range excludes it.
//     Here, the family with a limit gets neither.
//   - Filters that count rows also count deleted ones in HBase. They are used only in rounds without deletes.

import static org.apache.hadoop.hbase.util.Bytes.toBytes;

import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Random;
import java.util.TreeMap;
import org.apache.hadoop.hbase.Cell;
import org.apache.hadoop.hbase.CellUtil;
import org.apache.hadoop.hbase.CompareOperator;
import org.apache.hadoop.hbase.HTableDescriptor;
import org.apache.hadoop.hbase.client.Append;
import org.apache.hadoop.hbase.client.CheckAndMutate;
import org.apache.hadoop.hbase.client.Delete;
import org.apache.hadoop.hbase.client.Get;
import org.apache.hadoop.hbase.client.Increment;
import org.apache.hadoop.hbase.client.Mutation;
import org.apache.hadoop.hbase.client.Put;
import org.apache.hadoop.hbase.client.Query;
import org.apache.hadoop.hbase.client.Result;
import org.apache.hadoop.hbase.client.ResultScanner;
import org.apache.hadoop.hbase.client.Row;
import org.apache.hadoop.hbase.client.RowMutations;
import org.apache.hadoop.hbase.client.Scan;
import org.apache.hadoop.hbase.client.Table;
import org.apache.hadoop.hbase.filter.Filter;
import org.apache.hadoop.hbase.util.Bytes;

final class RandomOperations {
    private static final byte[] LIMITED = toBytes("m");
    private static final byte[] COUNTER = toBytes("n");

    enum Kind {
        /** Explicit timestamps and no deletes. */
        GROWING,
        /** Explicit timestamps and all kinds of deletes. */
        CHANGING,
        /** The server's timestamps, one version, increments and appends. */
        LIVE
    }

    interface Call {
        /** Returns a result, a value, or a list of them. */
        Object on(Table table) throws Exception;
    }

    record Operation(String text, boolean isWrite, Call call) {}

    final Kind kind;
    private final Random random;
    private final RandomFilters filters;
    /** For each row, the time of its last delete. */
    private final Map<byte[], Long> deleted = new TreeMap<>(Bytes.BYTES_COMPARATOR);
    private long clock = 10;
    private StringBuilder text;

    RandomOperations(long seed) {
        kind = Kind.values()[Math.floorMod(seed, 3)];
        // The first values of Random are alike for adjacent seeds.
        random = new Random(seed * 0x9E3779B97F4A7C15L);
        filters = new RandomFilters(random, kind == Kind.LIVE ? null : this::timestamp, kind != Kind.GROWING);
    }

    HTableDescriptor describe(String name) {
        int versions = kind == Kind.LIVE ? 1 : Integer.MAX_VALUE;
        HTableDescriptor table = Check.describe(name, versions, RandomFilters.FAMILIES.toArray(new String[0]));
        table.getFamily(LIMITED).setMaxVersions(Math.min(versions, 2));
        return table;
    }

    Operation next() throws IOException {
        text = new StringBuilder();
        clock += random.nextInt(20) == 0 ? 1 : 0;
        int choice = random.nextInt(100);
        Call call;
        if (choice < 30) {
            call = scan();
        } else if (choice < 50) {
            Get get = get(row());
            call = choice < 47 ? table -> table.get(get) : table -> table.exists(get);
            text.append(choice < 47 ? "" : " exists");
        } else if (choice < 55) {
            List<Get> gets = List.of(get(row()), get(row()), get(row()));
            call = table -> List.of(table.get(gets));
        } else if (choice < 80) {
            call = write(mutation(row()));
        } else if (choice < 86) {
            call = batch();
        } else if (choice < 91) {
            RowMutations mutations = rowMutations(row());
            call = table -> table.mutateRow(mutations);
        } else {
            call = checkAndMutate();
        }
        return new Operation(text.toString().strip(), choice >= 55, call);
    }

    private Get get(byte[] row) throws IOException {
        Get get = new Get(row);
        text.append("\n  get ").append(RandomFilters.text(row));
        for (byte[][] column : columns()) {
            if (column[1] == null) {
                get.addFamily(column[0]);
            } else {
                get.addColumn(column[0], column[1]);
            }
        }
        get.readVersions(versions());
        restrict(get);
        if (random.nextInt(10) == 0) {
            get.setMaxResultsPerColumnFamily(note("perFamily", 1 + random.nextInt(3)));
            get.setRowOffsetPerColumnFamily(note("offset", random.nextInt(3)));
        }
        return get;
    }

    private Call scan() throws IOException {
        Scan scan = new Scan();
        text.append("scan");
        scan.setReversed(note("reversed", random.nextInt(3) == 0));
        // HBase refuses to load families on demand in reverse.
        scan.setLoadColumnFamiliesOnDemand(!scan.isReversed());
        int first = random.nextInt(RandomFilters.ROWS.size() - 1);
        byte[] low = Bytes.toBytesBinary(RandomFilters.ROWS.get(first));
        byte[] high = filters.bytes(RandomFilters.ROWS.subList(first + 1, RandomFilters.ROWS.size()));
        if (random.nextBoolean()) {
            scan.withStartRow(note("start", scan.isReversed() ? high : low), note("inclusive", random.nextBoolean()));
        }
        if (random.nextBoolean()) {
            scan.withStopRow(note("stop", scan.isReversed() ? low : high), note("inclusive", random.nextBoolean()));
        }
        for (byte[][] column : columns()) {
            if (column[1] == null) {
                scan.addFamily(column[0]);
            } else {
                scan.addColumn(column[0], column[1]);
            }
        }
        scan.readVersions(versions());
        restrict(scan);
        switch (random.nextInt(10)) {
            case 0 -> scan.setLimit(note("limit", 1 + random.nextInt(5)));
            case 1 -> scan.setCaching(note("caching", 1 + random.nextInt(3)));
            case 2 -> {
                // After these filters, whether the scan enters the next region depends on where a response ends.
                if (text.indexOf("WhileMatch") < 0 && text.indexOf("ColumnCountGet") < 0) {
                    scan.setMaxResultSize(note("bytes", 200 + random.nextInt(1000)));
                }
            }
            case 3 -> scan.setMaxResultsPerColumnFamily(note("perFamily", 1 + random.nextInt(3)))
                    .setRowOffsetPerColumnFamily(note("offset", random.nextInt(3)));
            case 4 -> {
                if (!scan.hasFilter() || !scan.getFilter().hasFilterRow()) {
                    scan.setBatch(note("batch", 1 + random.nextInt(6)));
                }
            }
            default -> {}
        }
        return table -> results(table, new Scan(scan));
    }

    static List<Result> results(Table table, Scan scan) throws IOException {
        List<Result> results = new ArrayList<>();
        try (ResultScanner scanner = table.getScanner(scan)) {
            for (Result result; (result = scanner.next()) != null; ) {
                results.add(result);
                Check.that(results.size() < 100_000, "the scan does not end");
            }
        }
        return results;
    }

    /** Pairs of a family and a qualifier, which is null for the whole family. */
    private List<byte[][]> columns() {
        List<byte[][]> columns = new ArrayList<>();
        for (int count = random.nextBoolean() ? 0 : 1 + random.nextInt(3); count > 0; count--) {
            byte[] family = note("family", family());
            columns.add(new byte[][] {family, random.nextBoolean() ? null : note("qualifier", qualifier())});
        }
        return columns;
    }

    private int versions() {
        return note("versions", filters.pick(List.of(1, 1, 2, 3, Integer.MAX_VALUE)));
    }

    private void restrict(Query query) throws IOException {
        if (kind != Kind.LIVE && random.nextInt(4) == 0) {
            long from = note("from", timestamp());
            long to = note("to", from + random.nextInt(20));
            if (query instanceof Get get) {
                get.setTimeRange(from, to);
            } else {
                ((Scan) query).setTimeRange(from, to);
            }
            query.setColumnFamilyTimeRange(LIMITED, from, Long.MAX_VALUE);
        }
        if (random.nextInt(4) != 0) {
            query.setFilter(filter(query instanceof Scan scan && scan.isReversed()));
        }
    }

    private Filter filter(boolean isReversed) {
        RandomFilters.Described<Filter> filter = filters.next(isReversed);
        note("filter", filter.text());
        return filter.value();
    }

    private static Call write(Mutation mutation) {
        return table -> {
            if (mutation instanceof Increment increment) {
                return table.increment(increment);
            } else if (mutation instanceof Append append) {
                return table.append(append);
            } else if (mutation instanceof Put put) {
                table.put(put);
            } else {
                table.delete((Delete) mutation);
            }
            return "done";
        };
    }

    /** The rows differ, because a batch has no order. */
    private Call batch() throws IOException {
        Map<byte[], Row> actions = new TreeMap<>(Bytes.BYTES_COMPARATOR);
        text.append("batch");
        for (int count = 2 + random.nextInt(4); count > 0; count--) {
            byte[] row = row();
            if (!actions.containsKey(row)) {
                actions.put(row, random.nextInt(4) == 0 ? get(row) : mutation(row));
            }
        }
        return table -> {
            Object[] results = new Object[actions.size()];
            table.batch(new ArrayList<>(actions.values()), results);
            return List.of(results);
        };
    }

    private RowMutations rowMutations(byte[] row) throws IOException {
        text.append(" atomically");
        List<Mutation> mutations = new ArrayList<>(List.of(put(row)));
        if (kind == Kind.LIVE && random.nextBoolean()) {
            mutations.add(increment(row));
        } else if (kind != Kind.GROWING) {
            mutations.add(delete(row, false));
        }
        if (kind != Kind.LIVE && random.nextBoolean()) {
            mutations.add(put(row));
        }
        return RowMutations.of(mutations);
    }

    private Call checkAndMutate() throws IOException {
        byte[] row = row();
        text.append("if");
        CheckAndMutate.Builder builder = CheckAndMutate.newBuilder(row);
        switch (random.nextInt(3)) {
            case 0 -> builder.ifNotExists(note("absent", family()), note("qualifier", qualifier()));
            case 1 -> builder.ifMatches(filter(false));
            default -> {
                byte[] family = note("family", family());
                byte[] qualifier = note("qualifier", qualifier());
                CompareOperator operator = note("operator", filters.operator());
                builder.ifMatches(family, qualifier, operator, note("value", value()));
            }
        }
        Row action = random.nextInt(4) == 0 ? rowMutations(row) : mutation(row);
        CheckAndMutate request = action instanceof RowMutations mutations ? builder.build(mutations)
                : action instanceof Increment increment ? builder.build(increment)
                : action instanceof Append append ? builder.build(append)
                : action instanceof Put put ? builder.build(put)
                : builder.build((Delete) action);
        return table -> {
            var result = table.checkAndMutate(request);
            return List.of(result.isSuccess(), result.getResult() == null ? Result.EMPTY_RESULT : result.getResult());
        };
    }

    private Mutation mutation(byte[] row) {
        int choice = random.nextInt(10);
        if (kind != Kind.GROWING && choice < 3) {
            return delete(row, true);
        } else if (kind == Kind.LIVE && choice < 5) {
            return increment(row);
        } else if (kind == Kind.LIVE && choice < 6) {
            return record(new Append(row).addColumn(family(), qualifier(), value()));
        }
        return put(row);
    }

    private Increment increment(byte[] row) {
        long amount = filters.pick(List.of(0L, 1L, -5L, Long.MAX_VALUE));
        return record(new Increment(row).addColumn(family(), COUNTER, amount));
    }

    private Put put(byte[] row) {
        Put put = new Put(row);
        long oldest = deleted.getOrDefault(row, 0L) + 1;
        for (int count = 1 + random.nextInt(4); count > 0; count--) {
            long timestamp = kind == Kind.LIVE ? Long.MAX_VALUE : Math.max(oldest, timestamp());
            put.addColumn(family(), qualifier(), timestamp, value());
        }
        return record(put);
    }

    private Delete delete(byte[] row, boolean mayDeleteNewest) {
        long timestamp = kind == Kind.LIVE ? Long.MAX_VALUE : timestamp();
        deleted.put(row, clock++);
        Delete delete = new Delete(row, timestamp);
        byte[] family = family();
        int choice = random.nextInt(kind == Kind.LIVE || Bytes.equals(family, LIMITED) ? 5 : 10);
        switch (choice) {
            case 0 -> note("row up to", timestamp);
            case 1 -> delete.addFamily(family, timestamp);
            case 2, 3, 4 -> delete.addColumns(family, qualifier(), timestamp);
            case 5 -> delete.addFamilyVersion(family, timestamp);
            case 6, 7 -> delete.addColumn(family, qualifier(), timestamp);
            default -> delete.addColumn(family, qualifier(), mayDeleteNewest ? Long.MAX_VALUE : timestamp);
        }
        return record(delete);
    }

    private <T extends Mutation> T record(T mutation) {
        text.append("\n  ").append(mutation.getClass().getSimpleName() + " " + RandomFilters.text(mutation.getRow()));
        for (List<Cell> cells : mutation.getFamilyCellMap().values()) {
            for (Cell cell : cells) {
                text.append(mutation instanceof Delete ? " " + cell.getType() : "").append(" " + show(cell, true));
            }
        }
        return mutation;
    }

    static String show(Cell cell, boolean withTimestamp) {
        return Bytes.toString(CellUtil.cloneFamily(cell)) + ":" + Bytes.toStringBinary(CellUtil.cloneQualifier(cell))
                + (withTimestamp && cell.getTimestamp() != Long.MAX_VALUE ? "@" + cell.getTimestamp() : "")
                + "=" + Bytes.toStringBinary(CellUtil.cloneValue(cell));
    }

    /** Adds a value to the operation's description, and returns it. */
    private <T> T note(String name, T value) {
        text.append(" " + name + "=" + (value instanceof byte[] bytes ? RandomFilters.text(bytes) : value));
        return value;
    }

    /** Mostly recent, so that versions collide. */
    private long timestamp() {
        return random.nextInt(4) == 0 ? 1 + random.nextInt((int) clock) : clock - random.nextInt(8);
    }

    private byte[] row() {
        return filters.bytes(RandomFilters.ROWS);
    }

    private byte[] family() {
        return filters.bytes(RandomFilters.FAMILIES);
    }

    private byte[] qualifier() {
        return filters.bytes(RandomFilters.QUALIFIERS);
    }

    private byte[] value() {
        return filters.bytes(RandomFilters.VALUES);
    }
}
