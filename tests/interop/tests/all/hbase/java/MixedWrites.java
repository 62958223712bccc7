// Compares how the actions of ONE request affect each other within a row: batches, RowMutations and their conditions.
// Each request gets a new row, because HBase lets a delete mask the puts of later requests, and Tidemark does not.
//
// Arguments: HBase's endpoint, the gateway's endpoint, a seed and the number of requests.

import java.io.IOException;
import java.util.ArrayList;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Random;
import java.util.Set;
import org.apache.hadoop.hbase.Cell;
import org.apache.hadoop.hbase.CellUtil;
import org.apache.hadoop.hbase.CompareOperator;
import org.apache.hadoop.hbase.client.Append;
import org.apache.hadoop.hbase.client.CheckAndMutate;
import org.apache.hadoop.hbase.client.CheckAndMutateResult;
import org.apache.hadoop.hbase.client.Delete;
import org.apache.hadoop.hbase.client.Get;
import org.apache.hadoop.hbase.client.Increment;
import org.apache.hadoop.hbase.client.Mutation;
import org.apache.hadoop.hbase.client.Put;
import org.apache.hadoop.hbase.client.Result;
import org.apache.hadoop.hbase.client.Row;
import org.apache.hadoop.hbase.client.RowMutations;
import org.apache.hadoop.hbase.client.Table;
import org.apache.hadoop.hbase.io.TimeRange;
import org.apache.hadoop.hbase.util.Bytes;

final class MixedWrites {
    private static final long NOW = Long.MAX_VALUE;
    /** Explicit timestamps are below this. */
    private static final int PAST = 5;

    private final Random random;
    private final byte[] row;
    private final StringBuilder text = new StringBuilder();

    private MixedWrites(long seed) {
        this.random = new Random(new Random(seed).nextLong());
        this.row = Bytes.toBytes("row-" + seed);
    }

    public static void main(String[] arguments) {
        Check.main(() -> {
            String name = "mixed_" + System.currentTimeMillis();
            Table hbase = Check.create(Check.connect(arguments[0]), name, 100, "f", "g");
            Table gateway = Check.create(Check.connect(arguments[1]), name, 100, "f", "g");
            long first = Long.parseLong(arguments[2]);
            int requests = Integer.parseInt(arguments[3]);
            for (long seed = first; seed < first + requests; seed++) {
                MixedWrites writes = new MixedWrites(seed);
                Check.equal(writes.run(hbase), new MixedWrites(seed).run(gateway), "seed " + seed + writes.text + "\n");
            }
            Check.say(requests + " requests are equal");
        });
    }

    /** Returns the results of the request, and the row after it. */
    private String run(Table table) throws Exception {
        Put initial = new Put(row);
        for (int cell = 0; cell < 6; cell++) {
            initial.addColumn(family(), qualifier(), random.nextInt(PAST), value());
        }
        table.put(initial);
        int kind = random.nextInt(4);
        // In a batch, an increment separates the writes around it like two requests.
        boolean hasDeletes = kind != 0;
        boolean hasIncrements = kind != 1;
        List<Row> actions = new ArrayList<>();
        List<Mutation> mutations = new ArrayList<>();
        for (int count = 1 + random.nextInt(5); count > 0; count--) {
            // HBase stamps the puts of a conditional request before its increments. Whether a later put replaces an
            // increment then depends on a tick of the clock.
            boolean racesClock = kind == 3 && mutations.stream().anyMatch(Increment.class::isInstance);
            Mutation mutation = mutation(hasDeletes, hasIncrements, hasDeletes && !racesClock);
            text.append("\n  ").append(mutation.getClass().getSimpleName()).append(mutation.toJSON());
            mutations.add(mutation);
            actions.add(mutation);
            if (random.nextInt(3) == 0) {
                actions.add(new Get(row));
            }
        }
        Object[] results = new Object[kind < 2 ? actions.size() : 1];
        if (kind < 2) {
            table.batch(actions, results);
        } else if (kind == 2) {
            results[0] = table.mutateRow(RowMutations.of(mutations));
        } else {
            CompareOperator op = CompareOperator.values()[random.nextInt(6)];
            byte[] operand = random.nextInt(4) == 0 ? null : value();
            CheckAndMutate.Builder condition =
                    CheckAndMutate.newBuilder(row).ifMatches(family(), qualifier(), op, operand).timeRange(range());
            results[0] = table.checkAndMutate(condition.build(RowMutations.of(mutations)));
        }
        List<String> shown = new ArrayList<>();
        for (Object result : results) {
            shown.add(show(result, false));
        }
        return "kind " + kind + ": " + shown + " then " + show(table.get(new Get(row).readAllVersions()), true) + "\n";
    }

    private Mutation mutation(boolean hasDeletes, boolean hasIncrements, boolean mayPutNow) throws IOException {
        int choice = random.nextInt(6);
        if (choice == 0 && hasIncrements) {
            Increment increment = new Increment(row).addColumn(family(), qualifier(), 1);
            TimeRange range = hasDeletes ? range() : TimeRange.allTime();
            return increment.addColumn(family(), qualifier(), 2).setTimeRange(range.getMin(), range.getMax());
        } else if (choice == 1 && hasIncrements) {
            Append append = new Append(row).addColumn(family(), Bytes.toBytes("text"), value());
            return append.setReturnResults(random.nextBoolean());
        } else if (choice < 4 && hasDeletes) {
            return delete();
        }
        // HBase moves an increment past a put of the same millisecond, so a later put may or may not replace it.
        return new Put(row).addColumn(family(), qualifier(), mayPutNow ? timestamp() : random.nextInt(PAST), value());
    }

    private Delete delete() {
        Delete delete = new Delete(row, timestamp());
        for (int markers = random.nextInt(4); markers > 0; markers--) {
            switch (random.nextInt(6)) {
                case 0 -> delete.addFamily(family(), timestamp());
                case 1 -> delete.addFamilyVersion(family(), timestamp());
                case 2 -> delete.addColumns(family(), qualifier(), timestamp());
                default -> delete.addColumn(family(), qualifier(), timestamp());
            }
        }
        return delete;
    }

    private long timestamp() {
        return random.nextBoolean() ? NOW : random.nextInt(PAST);
    }

    private TimeRange range() {
        return random.nextBoolean() ? TimeRange.allTime() : TimeRange.until(random.nextInt(PAST));
    }

    private byte[] family() {
        return Bytes.toBytes(random.nextInt(4) == 0 ? "g" : "f");
    }

    private byte[] qualifier() {
        return Bytes.toBytes(random.nextBoolean() ? "a" : "b");
    }

    private byte[] value() {
        return Bytes.toBytes(10L * random.nextInt(5));
    }

    /** With `merges`, only the newest of a column's server-assigned versions is shown: their number depends on time. */
    private static String show(Object outcome, boolean merges) {
        if (outcome instanceof CheckAndMutateResult checked) {
            return checked.isSuccess() + " " + show(checked.getResult(), merges);
        }
        if (!(outcome instanceof Result result) || result.isEmpty()) {
            return outcome == null ? "null" : "empty";
        }
        Set<String> versions = new LinkedHashSet<>();
        StringBuilder shown = new StringBuilder();
        for (Cell cell : result.rawCells()) {
            String time = cell.getTimestamp() < PAST ? Long.toString(cell.getTimestamp()) : "now";
            String column = Bytes.toString(CellUtil.cloneFamily(cell)) + Bytes.toString(CellUtil.cloneQualifier(cell));
            if (versions.add(column + time) || !merges) {
                shown.append(" " + column + "@" + time + "=" + Bytes.toHex(CellUtil.cloneValue(cell)));
            }
        }
        return shown.toString();
    }
}
