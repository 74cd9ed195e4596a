import static com.google.protobuf.ByteString.copyFromUtf8;

import java.util.List;
import java.util.Scanner;
import millrace.client.Client;
import millrace.client.Transaction;
import millrace.v1.ReadRequest;
import millrace.v1.Row;
import millrace.v1.TransactRequest;

/** Transfers with the Java client. The arguments are addresses; see transfers.py for the input. */
public final class Transfers {
    private static final String TABLE = "accounts";
    private static final String JOURNAL = "journal";
    private static List<Row> lastRead;

    public static void main(String[] addresses) {
        try (var client = Client.builder(addresses).build(); var input = new Scanner(System.in)) {
            while (input.hasNextLine()) {
                String[] words = input.nextLine().split(" ");
                System.out.println(switch (words[0]) {
                    case "read" -> read(client, words[1], words[2]);
                    case "transact" -> transact(client, words[1], Long.parseLong(words[2]));
                    case "run" -> client.run(
                            tx -> transfer(tx, words[1], Long.parseLong(words[2]), words[3], words[4]));
                    default -> throw new IllegalArgumentException(words[0]);
                });
            }
        }
    }

    private static String read(Client client, String... keys) {
        var request = ReadRequest.newBuilder();
        for (String key : keys) {
            request.addReadsBuilder().setTable(TABLE).setKey(copyFromUtf8(key));
        }
        var response = client.read(request.build());
        lastRead = response.getResultsList().stream().map(result -> result.getRows(0)).toList();
        var values = lastRead.stream().map(row -> row.getValue().toStringUtf8()).toList();
        return response.getVersion() + " " + String.join(" ", values);
    }

    private static String transact(Client client, String id, long amount) {
        var request = TransactRequest.newBuilder().setRequestId(id);
        for (int index = 0; index < 2; index++) {
            Row row = lastRead.get(index);
            String value = changed(row.getValue().toStringUtf8(), index == 0 ? -amount : amount, id);
            request.addConditionsBuilder().setTable(TABLE).setKey(row.getKey()).setEquals(row.getValue());
            request.addReadsBuilder().setTable(TABLE).setKey(row.getKey());
            request.addWritesBuilder().setTable(TABLE).setKey(row.getKey()).setValue(copyFromUtf8(value));
        }
        request.addAppendsBuilder().setStream(JOURNAL).setValue(copyFromUtf8(id));
        var response = client.transact(request.build());
        return response.getCommitted() + " " + response.getVersion() + " " + response.getIsRepeat();
    }

    private static String transfer(Transaction tx, String id, long amount, String source, String target) {
        String sourceValue = tx.get(TABLE, source).orElseThrow();
        String targetValue = tx.get(TABLE, target).orElseThrow();
        tx.put(TABLE, source, changed(sourceValue, -amount, id));
        tx.put(TABLE, target, changed(targetValue, amount, id));
        tx.append(JOURNAL, id);
        return sourceValue + " " + targetValue;
    }

    private static String changed(String value, long change, String id) {
        return (Long.parseLong(value.split(":")[0]) + change) + ":" + id;
    }
}
