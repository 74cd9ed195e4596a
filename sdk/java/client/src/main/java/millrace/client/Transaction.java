package millrace.client;

import static com.google.protobuf.ByteString.copyFromUtf8;

import com.google.protobuf.ByteString;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Comparator;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Optional;
import java.util.TreeMap;
import java.util.UUID;
import millrace.v1.CommitRequest;
import millrace.v1.Event;
import millrace.v1.MillraceGrpc;
import millrace.v1.Query;
import millrace.v1.QueryResult;
import millrace.v1.ReadRequest;
import millrace.v1.ReadResponse;
import millrace.v1.Row;
import millrace.v1.TransactRequest;
import millrace.v1.Write;
import millrace.v1.WriteResponse;

/** One attempt of {@link Client#run}, for one thread. Reads see one version, and the attempt's writes. */
public final class Transaction {
    private static final int PAGE_ROWS = 1000;
    private static final Comparator<ByteString> ORDER = ByteString.unsignedLexicographicalComparator();
    private static final ByteString ZERO = ByteString.copyFrom(new byte[1]);

    private final Nodes nodes;
    private final Retries retries;
    private final CommitRequest.Builder commit = CommitRequest.newBuilder();
    private final Map<String, NavigableMap<ByteString, Write>> writes = new TreeMap<>();
    // Two spellings of a typed key are one row.
    private final Collection<Write> inOrder = new LinkedHashSet<>();
    private boolean hasRead;
    // Only Commit checks that each key has one spelling.
    private boolean hasReadOwnWrite;
    private boolean hasEnded;

    Transaction(Nodes nodes, Retries retries, String retryToken) {
        this.nodes = nodes;
        this.retries = retries;
        commit.setRetryToken(retryToken);
    }

    public Optional<ByteString> get(String table, ByteString key) {
        var own = writesOf(table).get(key);
        if (own != null) {
            hasReadOwnWrite |= key.toStringUtf8().stripLeading().startsWith("[");
            return own.getDelete() ? Optional.empty() : Optional.of(own.getValue());
        }
        var result = read(Query.newBuilder().setTable(table).setKey(key));
        return result.getRowsList().stream().findFirst().map(Row::getValue);
    }

    /** Like the other methods that take text, it uses UTF-8. Any other value is an error. */
    public Optional<String> get(String table, String key) {
        var value = get(table, copyFromUtf8(key));
        if (value.isPresent() && !value.get().isValidUtf8()) {
            throw MillraceException.permanent("malformed",
                    "the value of " + key + " in " + table + " is not UTF-8: get it with a ByteString key");
        }
        return value.map(ByteString::toStringUtf8);
    }

    /**
     * The rows of a table, prefix or range: all, unless it has a limit. Own writes have no position. Scan a
     * typed table before writing to it.
     */
    public List<Row> scan(Query query) {
        checkOpen();
        var rest = asRange(query);
        long limit = query.hasLimit() ? Integer.toUnsignedLong(query.getLimit()) : Long.MAX_VALUE;
        var rows = new ArrayList<Row>();
        for (boolean hasMore = true; hasMore && rows.size() < limit;) {
            var page = read(rest.setLimit((int) Math.min(PAGE_ROWS, limit - rows.size())));
            var covered = rest.clone();
            hasMore = page.getMore();
            if (hasMore) {
                var last = page.getRows(page.getRowsCount() - 1).getKey();
                covered = query.getReverse() ? covered.setBegin(last) : covered.setEnd(last.concat(ZERO));
                rest = query.getReverse() ? rest.setEnd(last) : rest.setBegin(last.concat(ZERO));
            }
            rows.addAll(withOwnWrites(covered.build(), page));
        }
        return rows.stream().limit(limit).toList();
    }

    public void put(String table, ByteString key, ByteString value) {
        write(Write.newBuilder().setTable(table).setKey(key).setValue(value).build());
    }

    public void put(String table, String key, String value) {
        put(table, copyFromUtf8(key), copyFromUtf8(value));
    }

    /**
     * Puts a row that is deleted this long after the commit, unless it is written again first.
     * The TTL must be positive, and is rounded up to milliseconds.
     */
    public void put(String table, ByteString key, ByteString value, Duration ttl) {
        if (ttl.isNegative() || ttl.isZero()) {
            throw MillraceException.permanent("malformed", "the TTL (" + ttl + ") must be positive");
        }
        var write = Write.newBuilder().setTable(table).setKey(key).setValue(value);
        write(write.setTtlMs(ttl.minusNanos(1).toMillis() + 1).build());
    }

    public void put(String table, String key, String value, Duration ttl) {
        put(table, copyFromUtf8(key), copyFromUtf8(value), ttl);
    }

    public void delete(String table, ByteString key) {
        write(Write.newBuilder().setTable(table).setKey(key).setDelete(true).build());
    }

    public void delete(String table, String key) {
        delete(table, copyFromUtf8(key));
    }

    /** Deletes the rows that {@link #scan} returns for the query, and returns their number. */
    public int deleteRange(Query query) {
        var rows = scan(query);
        rows.forEach(row -> delete(query.getTable(), row.getKey()));
        return rows.size();
    }

    public void append(Event event) {
        checkOpen();
        commit.addAppends(event);
    }

    public void append(String stream, String value) {
        append(Event.newBuilder().setStream(stream).setValue(copyFromUtf8(value)).build());
    }

    void commit() {
        commit.addAllWrites(inOrder);
        if (commit.getWritesCount() + commit.getAppendsCount() == 0) {
            return;
        }
        String id = UUID.randomUUID().toString();
        WriteResponse response;
        if (hasRead || hasReadOwnWrite) {
            response = nodes.write(MillraceGrpc.getCommitMethod(), commit.setRequestId(id).build(), retries);
        } else {
            var blind = TransactRequest.newBuilder().setRequestId(id)
                    .addAllWrites(commit.getWritesList()).addAllAppends(commit.getAppendsList());
            response = nodes.write(MillraceGrpc.getTransactMethod(), blind.build(), retries);
        }
        if (!response.getCommitted()) {
            commit.setRetryToken(response.getRetryToken());
            throw MillraceException.retryable("conflict", response.getReason());
        }
    }

    /** From the latest refused commit, of this attempt or an earlier one. */
    String retryToken() {
        return commit.getRetryToken();
    }

    void end() {
        hasEnded = true;
    }

    private void write(Write write) {
        inOrder.remove(writesOf(write.getTable()).put(write.getKey(), write));
        inOrder.add(write);
    }

    private QueryResult read(Query.Builder query) {
        var request = ReadRequest.newBuilder().addReads(query);
        if (hasRead) {
            request.setVersion(commit.getReadVersion());
        }
        var response = readOrRefresh(request);
        hasRead = true;
        commit.setReadVersion(response.getVersion()).addAllRanges(response.getResults(0).getRangesList());
        return response.getResults(0);
    }

    /** Given the earlier ranges, the node reads at a later version if they are unchanged. */
    private ReadResponse readOrRefresh(ReadRequest.Builder request) {
        try {
            return nodes.read(MillraceGrpc.getReadMethod(), request.build(), retries);
        } catch (MillraceException error) {
            if (error.code().equals("too_old") && commit.getRangesCount() > 0) {
                request.addAllRanges(commit.getRangesList());
                try {
                    return nodes.read(MillraceGrpc.getReadMethod(), request.build(), retries);
                } catch (MillraceException refusal) {
                    // Even after a permanent error, such as too many ranges, a new attempt may succeed.
                    error.addSuppressed(refusal);
                }
            }
            throw error;
        }
    }

    private NavigableMap<ByteString, Write> writesOf(String table) {
        checkOpen();
        return writes.computeIfAbsent(table, name -> new TreeMap<>(ORDER));
    }

    private void checkOpen() {
        if (hasEnded) {
            throw new IllegalStateException("the transaction has ended");
        }
    }

    /** The page has all stored rows of the range. */
    private Collection<Row> withOwnWrites(Query range, QueryResult page) {
        var own = writesOf(range.getTable());
        if (own.isEmpty()) {
            return page.getRowsList();
        } else if (page.getIsTyped()) {
            throw MillraceException.permanent("unsupported",
                    "scan the typed table " + range.getTable() + " before writing to it");
        }
        var rows = new TreeMap<ByteString, Row>(range.getReverse() ? ORDER.reversed() : ORDER);
        page.getRowsList().forEach(row -> rows.put(row.getKey(), row));
        own = own.tailMap(range.getBegin(), true);
        (range.hasEnd() ? own.headMap(range.getEnd()) : own).values().forEach(write -> apply(write, rows));
        return rows.values();
    }

    private static void apply(Write write, Map<ByteString, Row> rows) {
        var key = write.getKey();
        if (write.getDelete()) {
            rows.remove(key);
        } else {
            rows.put(key, Row.newBuilder().setKey(key).setValue(write.getValue()).build());
        }
    }

    /** Only a range can be continued on another page. */
    private static Query.Builder asRange(Query query) {
        if (query.hasKey() || query.hasPrefix() && (query.hasBegin() || query.hasEnd())) {
            throw MillraceException.permanent("malformed", "a scan takes either a prefix or a range");
        }
        if (!query.hasPrefix()) {
            return query.toBuilder();
        }
        var range = query.toBuilder().clearPrefix().setBegin(query.getPrefix());
        byte[] end = query.getPrefix().toByteArray();
        for (int last = end.length - 1; last >= 0; last--) {
            if (++end[last] != 0) {
                return range.setEnd(ByteString.copyFrom(end, 0, last + 1));
            }
        }
        return range;
    }
}
