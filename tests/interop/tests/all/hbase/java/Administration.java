// DDL, regions and status through two gateways, each of which must see what the other has done.
// Arguments: the endpoints of the two gateways.

import java.io.IOException;
import java.util.Arrays;
import java.util.List;
import java.util.regex.Pattern;
import org.apache.hadoop.hbase.*;
import org.apache.hadoop.hbase.client.*;
import org.apache.hadoop.hbase.regionserver.NoSuchColumnFamilyException;
import org.apache.hadoop.hbase.util.Bytes;

final class Administration {
    private static final String SUFFIX = Long.toString(System.currentTimeMillis());
    private static final String NAMESPACE = "admin_" + SUFFIX;
    private static final TableName NAME = TableName.valueOf(NAMESPACE, "a-table.\u00e9");
    private static final byte[] ZERO = bytes("0");
    private static final byte[] OTHER = bytes("other");

    private final Connection first;
    private final Connection second;
    private final Admin one;
    private final Admin two;

    private Administration(String[] endpoints) throws IOException {
        first = Check.connect(endpoints[0]);
        second = Check.connect(endpoints[1]);
        one = first.getAdmin();
        two = second.getAdmin();
    }

    public static void main(String[] arguments) {
        Check.main(() -> {
            Administration test = new Administration(arguments);
            test.create();
            test.alter();
            test.split();
            test.locateAsynchronously(arguments[1]);
            test.status();
            test.truncate();
            test.longNames();
            test.refusals();
            test.delete();
        });
    }

    private void create() throws Exception {
        ColumnFamilyDescriptor family = ColumnFamilyDescriptorBuilder.newBuilder(ZERO)
            .setMaxVersions(3).setTimeToLive(86_400).setBlocksize(8_192).setConfiguration("a", "b").build();
        TableDescriptor table = TableDescriptorBuilder.newBuilder(NAME)
            .setColumnFamily(family).setValue("team", "storage").build();
        Check.fails(NamespaceNotFoundException.class, "a missing namespace", () -> one.createTable(table));
        one.createNamespace(NamespaceDescriptor.create(NAMESPACE).addConfiguration("k", "v").build());
        Check.equal("v", two.getNamespaceDescriptor(NAMESPACE).getConfigurationValue("k"), "the configuration");
        Check.that(Arrays.asList(two.listNamespaces()).contains(NAMESPACE), "the namespace is listed");
        Check.that(!two.tableExists(NAME), "the table does not exist yet");
        one.createTable(table, new byte[][] {bytes("g"), bytes("g,9"), bytes("p")});
        Check.that(two.isTableAvailable(NAME), "the table is available");
        Check.equal(family, two.getDescriptor(NAME).getColumnFamily(ZERO), "the family");
        Check.equal("storage", two.getDescriptor(NAME).getValue("team"), "the table's attribute");
        Check.equal(new TableName[] {NAME}, two.listTableNames(Pattern.compile(NAMESPACE + ":a.*")), "the matches");
        Check.equal(0, two.listTableNames(Pattern.compile(NAMESPACE)).length, "partial matches");
        for (String row : List.of("a", "g", "g,", "h", "z")) {
            put(second, row, ZERO);
        }
    }

    private void alter() throws Exception {
        one.addColumnFamily(NAME, ColumnFamilyDescriptorBuilder.of(OTHER));
        put(second, "a", OTHER);
        Check.fails(InvalidFamilyOperationException.class, "the same family",
            () -> two.addColumnFamily(NAME, ColumnFamilyDescriptorBuilder.of(OTHER)));
        two.modifyColumnFamily(NAME, ColumnFamilyDescriptorBuilder.newBuilder(OTHER).setMaxVersions(7).build());
        Check.equal(7, one.getDescriptor(NAME).getColumnFamily(OTHER).getMaxVersions(), "the new limit");
        Check.equal(8_192, one.getDescriptor(NAME).getColumnFamily(ZERO).getBlocksize(), "the other family");
        one.deleteColumnFamily(NAME, OTHER);
        Check.fails(NoSuchColumnFamilyException.class, "a deleted family", () -> put(second, "a", OTHER));
        Check.fails(InvalidFamilyOperationException.class, "the last family", () -> two.deleteColumnFamily(NAME, ZERO));
    }

    private void split() throws Exception {
        RegionInfo last = two.getRegions(NAME).get(3);
        one.splitRegionAsync(last.getRegionName(), bytes("t")).get();
        Check.equal(5, count(second), "rows through the cached regions");
        Check.equal(5, two.getRegions(NAME).size(), "regions");
        RegionInfo region = second.getRegionLocator(NAME).getRegionLocation(bytes("g,"), true).getRegion();
        Check.equal(bytes("g"), region.getStartKey(), "the region of a row with a comma");
        one.flush(NAME);
        one.flushRegion(region.getRegionName());
        one.majorCompactRegion(region.getEncodedNameAsBytes());
        Check.await("the compaction", () -> one.getCompactionState(NAME) == CompactionState.NONE);
        Check.fails(NoSuchColumnFamilyException.class, "flushing a missing family", () -> one.flush(NAME, OTHER));
    }

    private void locateAsynchronously(String endpoint) throws Exception {
        var connecting = ConnectionFactory.createAsyncConnection(Check.configuration(endpoint));
        try (AsyncConnection connection = connecting.get()) {
            List<Result> rows = connection.getTable(NAME).scanAll(new Scan().setReversed(true)).get();
            Check.equal(List.of("z", "h", "g,", "g", "a"),
                rows.stream().map(row -> Bytes.toString(row.getRow())).toList(), "a reverse scan");
            AsyncAdmin admin = connection.getAdmin();
            Check.that(admin.isTableAvailable(NAME).get(), "the table is available");
            Check.equal(5, admin.getRegions(NAME).get().size(), "regions");
            admin.flush(NAME).get();
        }
    }

    private void status() throws Exception {
        ClusterMetrics cluster = two.getClusterMetrics();
        Check.equal(5, cluster.getTableRegionStatesCount().get(NAME).getOpenRegions(), "open regions");
        ServerName server = two.getRegionServers().iterator().next();
        List<RegionInfo> regions = two.getRegions(NAME);
        Check.that(two.getRegions(server).containsAll(regions), "the server has all regions");
        Check.equal(regions.stream().map(RegionInfo::getRegionNameAsString).sorted().toList(),
            two.getRegionMetrics(server, NAME).stream().map(RegionMetrics::getNameAsString).sorted().toList(), "loads");
        Check.that(MetaTableAccessor.getAllRegions(second, true).containsAll(regions), "a scan of all of meta");
    }

    private void truncate() throws Exception {
        Check.fails(TableNotDisabledException.class, "an enabled table", () -> one.truncateTable(NAME, true));
        one.disableTable(NAME);
        Check.that(two.isTableDisabled(NAME), "the table is disabled");
        Check.that(two.listTableNamesByState(false).contains(NAME), "it is listed as disabled");
        Check.fails(TableNotEnabledException.class, "a put", () -> put(second, "a", ZERO));
        Check.fails(TableNotEnabledException.class, "disabling twice", () -> two.disableTable(NAME));
        one.truncateTable(NAME, true);
        Check.equal(0, count(second), "rows after the truncation");
        second.getTable(NAME).put(new Put(bytes("z")).addColumn(ZERO, ZERO, System.currentTimeMillis() - 60_000, ZERO));
        Check.equal(1, count(first), "rows that are older than the truncation");
    }

    private void longNames() throws Exception {
        String prefix = "long" + SUFFIX + "x".repeat(100);
        for (String end : List.of("1", "2")) {
            Check.create(first, prefix + end, 1, "f").put(new Put(bytes(end)).addColumn(bytes("f"), ZERO, ZERO));
        }
        TableName[] names = two.listTableNames(Pattern.compile(prefix + "."));
        Check.equal(new TableName[] {TableName.valueOf(prefix + 1), TableName.valueOf(prefix + 2)}, names, "names");
        Check.that(!second.getTable(names[1]).exists(new Get(bytes("1"))), "the tables are separate");
        for (TableName name : names) {
            two.disableTable(name);
            two.deleteTable(name);
        }
    }

    private void refusals() throws Exception {
        TableDescriptor table = one.getDescriptor(NAME);
        Check.fails(DoNotRetryIOException.class, "a read-only table",
            () -> one.modifyTable(TableDescriptorBuilder.newBuilder(table).setReadOnly(true).build()));
        Check.fails(DoNotRetryIOException.class, "a snapshot", () -> one.snapshot("s", NAME));
        Check.fails(DoNotRetryIOException.class, "the balancer", () -> one.balancerSwitch(true, true));
        Check.fails(DoNotRetryIOException.class, "a namespace in use", () -> one.deleteNamespace(NAMESPACE));
        Check.that(!one.tableExists(TableName.valueOf("hbase:state")), "the state table is hidden");
    }

    private void delete() throws Exception {
        one.disableTable(NAME);
        one.deleteTable(NAME);
        Check.that(!two.tableExists(NAME), "the table is deleted");
        Check.fails(TableNotFoundException.class, "a put", () -> put(second, "a", ZERO));
        Check.create(first, NAME.getNameAsString(), 1, "0");
        put(second, "a", ZERO);
        Check.equal(null, two.getDescriptor(NAME).getValue("team"), "the attribute of the deleted table");
        two.disableTable(NAME);
        two.deleteTable(NAME);
        two.deleteNamespace(NAMESPACE);
        Check.fails(NamespaceNotFoundException.class, "the namespace", () -> one.getNamespaceDescriptor(NAMESPACE));
    }

    private static void put(Connection connection, String row, byte[] family) throws IOException {
        connection.getTable(NAME).put(new Put(bytes(row)).addColumn(family, ZERO, ZERO));
    }

    private static int count(Connection connection) throws IOException {
        try (ResultScanner scanner = connection.getTable(NAME).getScanner(new Scan())) {
            return scanner.next(100).length;
        }
    }

    private static byte[] bytes(String text) {
        return Bytes.toBytes(text);
    }
}
