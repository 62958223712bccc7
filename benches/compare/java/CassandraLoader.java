// Writes to Cassandra with its Java driver: a partition per device, a row per point, a column per metric, and default
// table options. It follows the documented practice: asynchronous prepared statements, one unlogged batch per
// partition, and no more requests in flight than a connection allows.

import com.datastax.oss.driver.api.core.CqlSession;
import com.datastax.oss.driver.api.core.config.DefaultDriverOption;
import com.datastax.oss.driver.api.core.config.DriverConfigLoader;
import com.datastax.oss.driver.api.core.cql.BatchStatement;
import com.datastax.oss.driver.api.core.cql.BatchableStatement;
import com.datastax.oss.driver.api.core.cql.BoundStatementBuilder;
import com.datastax.oss.driver.api.core.cql.DefaultBatchType;
import com.datastax.oss.driver.api.core.cql.PreparedStatement;
import com.datastax.oss.driver.api.core.cql.Row;
import com.datastax.oss.driver.api.core.cql.Statement;
import java.math.BigInteger;
import java.net.InetSocketAddress;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import javax.management.ObjectName;
import javax.management.remote.JMXConnector;
import javax.management.remote.JMXConnectorFactory;
import javax.management.remote.JMXServiceURL;

/** Arguments: the port to listen on, the comma-separated metric names, and the store's CQL and JMX ports. */
final class CassandraLoader implements Loader.Store {
    private static final String KEYSPACE = "bench";
    private static final String TABLE = KEYSPACE + ".m";
    /** The driver's single connection allows 1,024 requests, shared by 8 writers. */
    private static final int WRITER_REQUESTS_MAX = 128;
    /** The store warns of batches above 5 KiB. */
    private static final int BATCH_ROWS_MAX = 24;
    /** Longer than the default of two seconds, so that slow requests are measured instead of failing. */
    private static final Duration TIMEOUT = Duration.ofSeconds(60);
    /** Counting is divided into token ranges, so that no query times out. */
    private static final int COUNT_RANGES = 512;

    private final CqlSession session;
    private final PreparedStatement insert;
    private final String[] names;
    private final int jmxPort;

    private CassandraLoader(CqlSession session, String[] names, int jmxPort) {
        String columns = String.join(", ", names);
        String marks = Arrays.stream(names).map(name -> "?").collect(Collectors.joining(", "));
        this.session = session;
        this.names = names;
        this.jmxPort = jmxPort;
        session.execute(
                "CREATE KEYSPACE bench WITH replication = {'class': 'SimpleStrategy', 'replication_factor': 1}");
        session.execute(
                "CREATE TABLE " + TABLE + " (device text, ts timestamp, "
                        + String.join(" double, ", names) + " double, PRIMARY KEY (device, ts))");
        this.insert = session.prepare(
                "INSERT INTO " + TABLE + " (device, ts, " + columns + ") VALUES (?, ?, " + marks + ")");
    }

    public static void main(String[] arguments) throws Exception {
        DriverConfigLoader settings =
                DriverConfigLoader.programmaticBuilder()
                        .withDuration(DefaultDriverOption.REQUEST_TIMEOUT, TIMEOUT)
                        .build();
        CqlSession session =
                CqlSession.builder()
                        .addContactPoint(new InetSocketAddress("127.0.0.1", Integer.parseInt(arguments[2])))
                        .withLocalDatacenter("datacenter1")
                        .withConfigLoader(settings)
                        .build();
        String[] names = arguments[1].split(",");
        int jmxPort = Integer.parseInt(arguments[3]);
        Loader.serve(Integer.parseInt(arguments[0]), new CassandraLoader(session, names, jmxPort));
    }

    @Override
    public Loader.Writer writer() {
        Semaphore free = new Semaphore(WRITER_REQUESTS_MAX);
        AtomicReference<Throwable> failed = new AtomicReference<>();
        return batch -> {
            for (Statement<?> statement : statements(batch)) {
                free.acquire();
                session.executeAsync(statement).whenComplete((response, failure) -> {
                    if (failure != null) {
                        failed.compareAndSet(null, failure);
                    }
                    free.release();
                });
            }
            free.acquire(WRITER_REQUESTS_MAX);
            free.release(WRITER_REQUESTS_MAX);
            if (failed.get() != null) {
                throw new IllegalStateException(failed.get());
            }
        };
    }

    private List<Statement<?>> statements(Loader.Batch batch) {
        Map<String, List<BatchableStatement<?>>> partitions = new LinkedHashMap<>();
        for (int point = 0; point < batch.points; point++) {
            String device = new String(batch.devices[point], StandardCharsets.UTF_8);
            BoundStatementBuilder row = insert.boundStatementBuilder();
            row.setString(0, device).setInstant(1, Instant.ofEpochMilli(batch.millis[point]));
            for (int metric = 0; metric < batch.metrics; metric++) {
                row.setDouble(2 + metric, batch.value(point, metric));
            }
            partitions.computeIfAbsent(device, key -> new ArrayList<>()).add(row.build());
        }
        List<Statement<?>> statements = new ArrayList<>();
        for (List<BatchableStatement<?>> rows : partitions.values()) {
            for (int from = 0; from < rows.size(); from += BATCH_ROWS_MAX) {
                List<BatchableStatement<?>> some = rows.subList(from, Math.min(rows.size(), from + BATCH_ROWS_MAX));
                statements.add(
                        some.size() == 1
                                ? some.get(0)
                                : BatchStatement.newInstance(DefaultBatchType.UNLOGGED).addAll(some));
            }
        }
        return statements;
    }

    /** The equivalent of `nodetool flush` and `nodetool compact`; both calls block until done. */
    @Override
    public void settle() throws Exception {
        JMXServiceURL url = new JMXServiceURL("service:jmx:rmi:///jndi/rmi://127.0.0.1:" + jmxPort + "/jmxrmi");
        try (JMXConnector connector = JMXConnectorFactory.connect(url)) {
            ObjectName storage = new ObjectName("org.apache.cassandra.db:type=StorageService");
            String strings = String[].class.getName();
            connector.getMBeanServerConnection().invoke(
                    storage,
                    "forceKeyspaceFlush",
                    new Object[] {KEYSPACE, new String[0]},
                    new String[] {"java.lang.String", strings});
            connector.getMBeanServerConnection().invoke(
                    storage,
                    "forceKeyspaceCompaction",
                    new Object[] {false, KEYSPACE, new String[0]},
                    new String[] {"boolean", "java.lang.String", strings});
        }
    }

    /** Counts the stored values on the server, one token range at a time. */
    @Override
    public long count() {
        String counts = Arrays.stream(names).map(name -> "count(" + name + ")").collect(Collectors.joining(", "));
        PreparedStatement part =
                session.prepare("SELECT " + counts + " FROM " + TABLE
                        + " WHERE token(device) > ? AND token(device) <= ?");
        // No key has the minimum token, which is reserved.
        BigInteger least = BigInteger.valueOf(Long.MIN_VALUE);
        BigInteger span = BigInteger.ONE.shiftLeft(64).subtract(BigInteger.ONE);
        BigInteger parts = BigInteger.valueOf(COUNT_RANGES);
        return IntStream.range(0, COUNT_RANGES)
                .mapToLong(n -> {
                    long from = least.add(span.multiply(BigInteger.valueOf(n)).divide(parts)).longValueExact();
                    long to = least.add(span.multiply(BigInteger.valueOf(n + 1)).divide(parts)).longValueExact();
                    Row row = session.execute(part.bind(from, to)).one();
                    return IntStream.range(0, names.length).mapToLong(row::getLong).sum();
                })
                .sum();
    }
}
