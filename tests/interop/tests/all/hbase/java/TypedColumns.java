// Reads what the CLI has written to typed columns, and writes values for the CLI to read.

import static org.apache.hadoop.hbase.util.Bytes.toBytes;

import org.apache.hadoop.hbase.DoNotRetryIOException;
import org.apache.hadoop.hbase.TableName;
import org.apache.hadoop.hbase.client.Connection;
import org.apache.hadoop.hbase.client.Get;
import org.apache.hadoop.hbase.client.Put;
import org.apache.hadoop.hbase.client.Result;
import org.apache.hadoop.hbase.client.Table;
import org.apache.hadoop.hbase.util.Bytes;

/** Argument: the endpoint. The table `typed` has a family for each type. */
final class TypedColumns {
    private static final byte[] FLOAT = toBytes("float");
    private static final byte[] INTEGER = toBytes("integer");
    private static final byte[] FLAG = toBytes("flag");
    private static final byte[] TEXT = toBytes("text");
    private static final byte[] Q = toBytes("q");
    /** 2024-01-01T00:00:00.123Z */
    private static final long MILLIS = 1_704_067_200_123L;

    public static void main(String[] arguments) {
        Check.main(() -> {
            Connection connection = Check.connect(arguments[0]);
            Table typed = connection.getTable(TableName.valueOf("typed"));
            Result result = typed.get(new Get(toBytes("from-cli")));
            Check.equal(21.5, Bytes.toDouble(result.getValue(FLOAT, Q)), "float64");
            Check.equal(-7L, Bytes.toLong(result.getValue(INTEGER, Q)), "int64");
            Check.equal(true, Bytes.toBoolean(result.getValue(FLAG, Q)), "bool");
            Check.equal("warm", Bytes.toString(result.getValue(TEXT, Q)), "string");
            Check.equal(MILLIS, result.rawCells()[0].getTimestamp(), "microseconds are rounded down");

            byte[] row = toBytes("from-hbase");
            typed.put(new Put(row, MILLIS)
                    .addColumn(FLOAT, Q, toBytes(-0.25))
                    .addColumn(INTEGER, Q, toBytes(40L))
                    .addColumn(FLAG, Q, toBytes(true))
                    .addColumn(TEXT, Q, toBytes("cold")));
            Check.equal(42L, typed.incrementColumnValue(row, INTEGER, Q, 2), "an increment of an int64");
            Put narrow = new Put(row).addColumn(FLOAT, Q, toBytes(1.5f));
            Check.fails(DoNotRetryIOException.class, "4 bytes for a float64", () -> typed.put(narrow));

            Check.create(connection, "untyped", 1, "d").put(new Put(row).addColumn(toBytes("d"), Q, toBytes("bytes")));
        });
    }
}
