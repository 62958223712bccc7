// Overwrites one cell while its gateway is frozen, and checks the cell after the thaw. Arguments: the endpoint and the
// name of a new table.

import static org.apache.hadoop.hbase.util.Bytes.toBytes;

import org.apache.hadoop.hbase.TableName;
import org.apache.hadoop.hbase.client.Connection;
import org.apache.hadoop.hbase.client.Get;
import org.apache.hadoop.hbase.client.Put;
import org.apache.hadoop.hbase.client.Table;
import org.apache.hadoop.hbase.util.Bytes;

final class Overwrites {
    private static final byte[] D = toBytes("d");

    public static void main(String[] arguments) {
        Check.main(() -> {
            Check.create(Check.connect(arguments[0]), arguments[1], 1, "d");
            System.setProperty("hbase.rpc.timeout", "4000");
            System.setProperty("hbase.client.scanner.timeout.period", "4000");
            System.setProperty("hbase.client.meta.scanner.timeout.period", "4000");
            Connection connection = Check.connect(arguments[0]);
            Table table = connection.getTable(TableName.valueOf(arguments[1]));
            put(table, "first");
            String gateway = connection.getRegionLocator(table.getName()).getRegionLocation(D).getHostnamePort();
            Check.say("served by " + gateway);
            Check.hear();
            put(table, "abandoned");
            put(table, "last");
            Check.say("overwritten");
            // A new connection is served after the requests that waited for the thaw.
            Table thawed = Check.connect(Check.hear()).getTable(table.getName());
            thawed.put(new Put(toBytes("other")).addColumn(D, D, D));
            Check.equal("last", Bytes.toString(thawed.get(new Get(D)).value()), "the cell");
        });
    }

    private static void put(Table table, String value) throws Exception {
        table.put(new Put(D).addColumn(D, D, toBytes(value)));
    }
}
