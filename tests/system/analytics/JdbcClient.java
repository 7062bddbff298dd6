import java.sql.*;
import java.util.*;

/** Prints what the JDBC driver sees of the topic `orders`. Run by test_postgres.py. */
public class JdbcClient {
    public static void main(String[] arguments) throws SQLException {
        try (Connection connection = DriverManager.getConnection(arguments[0], "anyone", "")) {
            DatabaseMetaData metadata = connection.getMetaData();
            print(metadata.getCatalogs(), "TABLE_CAT");
            print(metadata.getSchemas(), "TABLE_SCHEM");
            print(metadata.getTables(connection.getCatalog(), "public", "orders", new String[] {"TABLE"}), "TABLE_NAME");
            print(metadata.getColumns(null, "public", "orders", "%"), "COLUMN_NAME", "TYPE_NAME");

            connection.setReadOnly(true);
            connection.setAutoCommit(false);
            PreparedStatement query = connection.prepareStatement("SELECT id, price FROM orders WHERE id >= ? AND item <> ? AND _timestamp > ?");
            query.setFetchSize(1);
            // From the fifth execution on, the driver uses a named statement and binary results.
            for (int execution = 0; execution < 7; execution++) {
                query.setInt(1, 2);
                query.setString(2, "it's");
                query.setTimestamp(3, new Timestamp(1000));
                print(query.executeQuery(), "id", "price");
            }
            connection.commit();
        }
    }

    static void print(ResultSet rows, String... columns) throws SQLException {
        List<String> values = new ArrayList<>();
        while (rows.next()) {
            for (String column : columns) {
                values.add(rows.getString(column));
            }
        }
        System.out.println(String.join(" ", values));
    }
}
