import java.math.BigDecimal;
import java.sql.Connection;
import java.sql.Date;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.sql.Statement;
import java.sql.Time;
import java.sql.Timestamp;
import java.util.List;
import java.util.TimeZone;

/** Uses the SQL frontend through pgjdbc, often enough for the driver to switch to binary values. */
public final class JdbcClient {
    public static void main(String[] arguments) throws SQLException {
        TimeZone.setDefault(TimeZone.getTimeZone("Asia/Kathmandu"));
        var instant = Timestamp.valueOf("2026-03-01 10:00:00.123456");
        List<Object> values = List.of(new BigDecimal("-0.050"), "it's", true, 0.1, instant, instant,
                Date.valueOf("1969-12-31"), Time.valueOf("10:00:00"));
        try (var session = DriverManager.getConnection(arguments[0])) {
            expect(session.isValid(0), true);
            expect(session.getTransactionIsolation(), Connection.TRANSACTION_SERIALIZABLE);
            session.createStatement().execute("CREATE TABLE j (a numeric, b varchar(9), c bool, d float8, "
                    + "e timestamp, f timestamptz, g date, h time, k int PRIMARY KEY)");
            session.setAutoCommit(false);
            var insert = session.prepareStatement(
                    "INSERT INTO j VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)", Statement.RETURN_GENERATED_KEYS);
            for (int key = 0; key < 10; key++) {
                for (int i = 0; i < values.size(); i++) {
                    insert.setObject(i + 1, values.get(i));
                }
                insert.setInt(9, key);
                insert.addBatch();
            }
            insert.executeBatch();
            expect(insert.getGeneratedKeys().next(), true);
            var savepoint = session.setSavepoint();
            expect(session.createStatement().executeUpdate("DELETE FROM j"), 10);
            session.rollback(savepoint);
            session.commit();
            var select = session.prepareStatement("SELECT * FROM j WHERE k < ?");
            select.setFetchSize(3);
            for (int end = 0; end <= 10; end++) {
                select.setInt(1, end);
                int count = 0;
                for (var rows = select.executeQuery(); rows.next(); count++) {
                    for (int i = 0; i < values.size(); i++) {
                        expect(rows.getObject(i + 1), values.get(i));
                    }
                }
                expect(count, end);
            }
        }
    }

    private static void expect(Object got, Object wanted) {
        if (!wanted.equals(got)) {
            throw new AssertionError(got + " is not " + wanted);
        }
    }
}
