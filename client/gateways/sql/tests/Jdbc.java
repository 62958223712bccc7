// Prints what PostgreSQL's JDBC driver sees. Arguments: the URL and the password.

import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.Timestamp;

final class Jdbc {
    public static void main(String[] arguments) throws Exception {
        Connection connection = DriverManager.getConnection(arguments[0], "ana", arguments[1]);
        var catalog = connection.getMetaData();
        for (ResultSet found = catalog.getSchemas(); found.next(); ) {
            System.out.println("schema " + found.getString("TABLE_SCHEM"));
        }
        for (ResultSet found = catalog.getTables(null, "telemetry", "%", new String[] {"TABLE"}); found.next(); ) {
            System.out.println("table " + found.getString("TABLE_NAME"));
        }
        for (ResultSet found = catalog.getColumns(null, "telemetry", "m", "%"); found.next(); ) {
            System.out.println("column " + found.getString("COLUMN_NAME") + " " + found.getString("TYPE_NAME"));
        }
        ResultSet[] none = {
            catalog.getPrimaryKeys(null, "telemetry", "m"),
            catalog.getIndexInfo(null, "telemetry", "m", false, true),
            catalog.getImportedKeys(null, "telemetry", "m"),
        };
        for (ResultSet found : none) {
            System.out.println("has keys " + found.next());
        }
        System.out.println("has types " + catalog.getTypeInfo().next() + ", catalogs " + catalog.getCatalogs().next());
        connection.setAutoCommit(false);
        connection.setReadOnly(true);
        PreparedStatement query = connection.prepareStatement(
                "SELECT * FROM telemetry.m WHERE row > ? AND timestamp > ? AND (energy > ? OR energy IS NULL)");
        System.out.println("parameters " + query.getParameterMetaData().getParameterCount());
        query.setFetchSize(100);
        // After five runs the driver names the statement, and asks for binary results.
        for (int run = 0; run < 7; run++) {
            query.setString(1, "a");
            query.setTimestamp(2, new Timestamp(0));
            query.setInt(3, -100);
            int records = 0;
            for (ResultSet found = query.executeQuery(); found.next(); ) {
                long age = System.currentTimeMillis() - found.getTimestamp("timestamp").getTime();
                records += age >= 0 && age < 3 * 86_400_000 && found.getDouble("temperature") < 100 ? 1 : 0;
            }
            System.out.println("records " + records);
            connection.commit();
        }
    }
}
