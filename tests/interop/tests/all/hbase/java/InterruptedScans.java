// Scans a table in both directions, and stops twice for the test to disturb it. Every row must arrive once, in order.
//
// At each stop, the program prints "served by HOST:PORT" and waits for a line of input.

import static org.apache.hadoop.hbase.util.Bytes.toBytes;

import java.util.ArrayList;
import java.util.List;
import org.apache.hadoop.hbase.client.Connection;
import org.apache.hadoop.hbase.client.Put;
import org.apache.hadoop.hbase.client.Result;
import org.apache.hadoop.hbase.client.ResultScanner;
import org.apache.hadoop.hbase.client.Scan;
import org.apache.hadoop.hbase.client.Table;
import org.apache.hadoop.hbase.util.Bytes;

/** Arguments: the endpoint and the name of a new table, which gets the rows row-0000 to row-5999. */
final class InterruptedScans {
    private static final int ROWS = 6000;
    private static final int COLUMNS = 3;

    public static void main(String[] arguments) {
        Check.main(() -> {
            Connection connection = Check.connect(arguments[0]);
            Table table = Check.create(connection, arguments[1], 1, "d");
            load(table);
            // Each response ends in the middle of a row, which the client has to complete.
            ResultScanner forward = table.getScanner(new Scan().setMaxResultSize(20_000));
            ResultScanner reverse = table.getScanner(new Scan().setCaching(70).setReversed(true));
            for (int index = 0; index < ROWS; index++) {
                if (index == ROWS / 3 || index == 2 * ROWS / 3) {
                    var location = connection.getRegionLocator(table.getName()).getRegionLocation(row(index));
                    Check.say("served by " + location.getHostnamePort());
                    Check.hear();
                }
                expect(index, forward.next());
                expect(ROWS - 1 - index, reverse.next());
            }
            Check.that(forward.next() == null && reverse.next() == null, "both scans end");
        });
    }

    private static void load(Table table) throws Exception {
        List<Put> puts = new ArrayList<>();
        for (int index = 0; index < ROWS; index++) {
            Put put = new Put(row(index));
            for (int column = 0; column < COLUMNS; column++) {
                put.addColumn(toBytes("d"), toBytes(column), new byte[100]);
            }
            puts.add(put);
        }
        table.put(puts);
    }

    private static void expect(int index, Result result) {
        Check.equal(Bytes.toString(row(index)), result == null ? null : Bytes.toString(result.getRow()), "the row");
        Check.equal(COLUMNS, result.size(), "the cells of row " + index);
    }

    private static byte[] row(int index) {
        return toBytes(String.format("row-%04d", index));
    }
}
