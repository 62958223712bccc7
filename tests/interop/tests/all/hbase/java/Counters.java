// Several clients increment, append to and compare-and-set the same cells while the test injects faults.
//
// For each line of input, the program waits until every client has made progress and prints "progress". At the end of
// the input it audits the table. No increment or append may fail: the client's own retries have to be enough.

import static org.apache.hadoop.hbase.util.Bytes.toBytes;

import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.LongStream;
import org.apache.hadoop.hbase.Cell;
import org.apache.hadoop.hbase.CellUtil;
import org.apache.hadoop.hbase.DoNotRetryIOException;
import org.apache.hadoop.hbase.TableName;
import org.apache.hadoop.hbase.client.Append;
import org.apache.hadoop.hbase.client.CheckAndMutate;
import org.apache.hadoop.hbase.client.CheckAndMutateResult;
import org.apache.hadoop.hbase.client.Connection;
import org.apache.hadoop.hbase.client.Get;
import org.apache.hadoop.hbase.client.Increment;
import org.apache.hadoop.hbase.client.Put;
import org.apache.hadoop.hbase.client.Result;
import org.apache.hadoop.hbase.client.RowMutations;
import org.apache.hadoop.hbase.client.Table;
import org.apache.hadoop.hbase.util.Bytes;

/** Arguments: the endpoint, and an empty table with the family d. */
final class Counters {
    private static final int CLIENTS = 4;
    private static final int ROUNDS_PER_STEP = 10;
    private static final byte[] D = toBytes("d");
    private static final byte[] N = toBytes("n");
    private static final byte[] LOG = toBytes("log");
    private static final byte[] REGISTER = toBytes("register");

    /** A row whose cell every round increments once, and the values that were returned. */
    private record Counter(String row, Queue<Long> returned) {
        Counter(String row) {
            this(row, new ConcurrentLinkedQueue<>());
        }

        Increment increment() {
            return new Increment(toBytes(row)).addColumn(D, N, 1);
        }

        void add(Object result) {
            returned.add(Bytes.toLong(((Result) result).getValue(D, N)));
        }
    }

    private final Counter single = new Counter("single");
    private final Counter batchFirst = new Counter("batch-first");
    private final Counter batchSecond = new Counter("batch-second");
    private final Counter conditional = new Counter("conditional");
    private final Counter atomic = new Counter("atomic");
    private final Queue<String> appended = new ConcurrentLinkedQueue<>();
    private final Queue<String> claimed = new ConcurrentLinkedQueue<>();
    private volatile boolean isStopped;

    public static void main(String[] arguments) {
        Check.main(() -> new Counters().run(arguments[0], TableName.valueOf(arguments[1])));
    }

    private void run(String endpoint, TableName name) throws Exception {
        ExecutorService threads = Executors.newFixedThreadPool(CLIENTS);
        List<Future<?>> clients = new ArrayList<>();
        List<AtomicInteger> progress = new ArrayList<>();
        for (int client = 0; client < CLIENTS; client++) {
            AtomicInteger rounds = new AtomicInteger();
            String prefix = client + "-";
            Table table = Check.connect(endpoint).getTable(name);
            progress.add(rounds);
            clients.add(threads.submit(() -> {
                while (!isStopped) {
                    round(table, prefix + rounds.get());
                    rounds.incrementAndGet();
                }
                return null;
            }));
        }
        while (Check.hear() != null) {
            int[] before = progress.stream().mapToInt(AtomicInteger::get).toArray();
            for (int client = 0; client < CLIENTS; client++) {
                int index = client;
                Check.await("progress", () -> {
                    if (clients.get(index).isDone()) {
                        clients.get(index).get();
                    }
                    return progress.get(index).get() >= before[index] + ROUNDS_PER_STEP;
                });
            }
            Check.say("progress");
        }
        isStopped = true;
        for (Future<?> client : clients) {
            client.get();
        }
        try (Connection connection = Check.connect(endpoint)) {
            audit(connection.getTable(name));
        }
    }

    private void round(Table table, String token) throws Exception {
        single.add(table.increment(single.increment()));

        Object[] results = new Object[2];
        table.batch(List.of(batchFirst.increment(), batchSecond.increment()), results);
        batchFirst.add(results[0]);
        batchSecond.add(results[1]);

        CheckAndMutate.Builder always = CheckAndMutate.newBuilder(toBytes(conditional.row)).ifNotExists(D, LOG);
        CheckAndMutateResult result = table.checkAndMutate(always.build(conditional.increment()));
        Check.that(result.isSuccess(), "a condition that always holds");
        conditional.add(result.getResult());

        Put put = new Put(toBytes(atomic.row)).addColumn(D, LOG, toBytes(token));
        atomic.add(table.mutateRow(RowMutations.of(List.of(put, atomic.increment()))));

        table.append(new Append(LOG).addColumn(D, LOG, toBytes(token + " ")));
        appended.add(token);

        // Whoever advances the register leaves a column that names the value that it replaced.
        byte[] seen = table.get(new Get(REGISTER).addColumn(D, N)).getValue(D, N);
        long value = seen == null ? 0 : Bytes.toLong(seen);
        String claim = value + "/" + token;
        Put advance = new Put(REGISTER).addColumn(D, N, toBytes(value + 1)).addColumn(D, toBytes(claim), N);
        try {
            if (table.checkAndPut(REGISTER, D, N, seen, advance)) {
                claimed.add(claim);
            }
        } catch (DoNotRetryIOException failure) {
            if (!failure.toString().contains("outcome is unknown")) {
                throw failure;
            }
        }
    }

    private void audit(Table table) throws Exception {
        int rounds = appended.size();
        for (Counter counter : List.of(single, batchFirst, batchSecond, conditional, atomic)) {
            long stored = Bytes.toLong(table.get(new Get(toBytes(counter.row))).getValue(D, N));
            Check.equal((long) rounds, stored, "the counter " + counter.row);
            sameElements(LongStream.rangeClosed(1, rounds).boxed().toList(), counter.returned, counter.row);
        }
        sameElements(appended, Arrays.asList(Bytes.toString(table.get(new Get(LOG)).value()).split(" ")), "appends");

        // A check-and-put has no nonce. As with HBase, its retry reports failure if the first attempt was applied.
        Result register = table.get(new Get(REGISTER));
        List<String> claims = new ArrayList<>();
        for (Cell cell : register.rawCells()) {
            if (!CellUtil.matchingQualifier(cell, N)) {
                claims.add(Bytes.toString(CellUtil.cloneQualifier(cell)));
            }
        }
        List<Long> replaced = claims.stream().map(claim -> Long.valueOf(claim.split("/")[0])).toList();
        sameElements(LongStream.range(0, Bytes.toLong(register.getValue(D, N))).boxed().toList(), replaced, "claims");
        Check.that(!claimed.isEmpty() && claims.containsAll(claimed), "every acknowledged claim is stored");
        String counts = 5 * rounds + " increments, " + rounds + " appends and " + claims.size() + " check-and-puts";
        Check.say(counts + " are exact");
    }

    private static <T> void sameElements(Collection<T> expected, Collection<T> actual, String what) {
        List<T> extra = new ArrayList<>(actual);
        List<T> missing = new ArrayList<>();
        for (T element : expected) {
            if (!extra.remove(element)) {
                missing.add(element);
            }
        }
        Check.that(missing.isEmpty() && extra.isEmpty(), what + ": missing " + missing + ", extra " + extra);
    }
}
