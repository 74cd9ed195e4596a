package millrace.flink;

import static millrace.flink.MillraceOptions.CONSUMER;
import static millrace.flink.MillraceOptions.INSERT_ONLY;
import static millrace.flink.MillraceOptions.PREFIX;
import static millrace.flink.MillraceOptions.REMOVED;
import static millrace.flink.MillraceOptions.START;
import static millrace.flink.MillraceOptions.STREAMS;
import static org.apache.flink.util.Preconditions.checkState;

import java.util.ArrayList;
import java.util.Collection;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.TreeSet;
import millrace.v1.PullRequest;
import org.apache.flink.configuration.Configuration;

/** Where a reader's splits begin: at their restored positions, or where the options say. */
final class Starts {
    // An idle stream delays the others by this long.
    private static final int ALIGNED_WATERMARK_MS = 50;

    // Whether any of the source's readers has state. A stream that is added then needs all its records.
    boolean isRestored;
    private final Scan scan;
    private final Configuration options;
    private final List<Position> restored = new ArrayList<>();

    Starts(Scan scan) {
        this.scan = scan;
        options = scan.options();
    }

    void restore(Position position) {
        var old = position.request();
        var wanted = options.get(STREAMS);
        // A removed stream would keep its rows, and one that returns would repeat them.
        boolean isSame = Objects.equals(old.hasPrefix() ? old.getPrefix() : null, options.get(PREFIX));
        checkChange(old, (isSame || !old.hasPrefix())
                && old.getStreamsList().stream().allMatch(of -> wanted.contains(of) || isRemoved(of))
                && wanted.stream()
                .noneMatch(of -> position.streams().getOrDefault(of, 0L) == Position.REMOVED_ID));
        restored.add(position);
        isRestored = true;
    }

    List<Position> restored() {
        return restored;
    }

    /** The splits that have lost all their streams. They only keep those from returning. */
    List<Position> removed() {
        var all = new ArrayList<Position>();
        for (var old : restored) {
            var request = old.request();
            if (!request.hasPrefix()
                    && Collections.disjoint(request.getStreamsList(), options.get(STREAMS))) {
                var ids = new HashMap<>(old.streams());
                ids.replaceAll((name, id) -> Math.min(id, Position.REMOVED_ID));
                all.add(new Position(request.toBuilder().clearStreams().build(), old.version(), -1, ids));
            }
        }
        return all;
    }

    TreeSet<String> restoredStreams() {
        var names = new TreeSet<String>();
        restored.forEach(position -> names.addAll(position.request().getStreamsList()));
        return names;
    }

    /** The restored splits, and one for the rest of these streams. */
    List<Position> all(Collection<String> streams, boolean isAligned) {
        var added = new TreeSet<>(streams);
        added.removeAll(restoredStreams());
        if (!restored.isEmpty() && options.contains(PREFIX)) {
            checkChange(restored.get(0).request(),
                    restored.stream().anyMatch(of -> of.request().hasPrefix()));
            added.removeIf(name -> name.startsWith(options.get(PREFIX)));
        }
        boolean waits = isAligned || restored.size() + (added.isEmpty() ? 0 : 1) > 1;
        var all = new ArrayList<Position>();
        for (var old : restored) {
            var kept =
                    old.request().getStreamsList().stream().filter(options.get(STREAMS)::contains).toList();
            var request = request(kept, old.request().hasPrefix(), waits)
                    .setResumeToken(old.request().getResumeToken()).setWithRows(old.request().getWithRows());
            if (!old.request().getConsumer().isEmpty()) {
                request.setConsumer(options.get(CONSUMER, ""));
            }
            all.add(new Position(request.build(), old.version(), old.watermarkMs(), old.streams()));
        }
        all.add(new Position(request(added, restored.isEmpty(), waits).build(), 0, -1, Map.of()));
        all.removeIf(of -> of.request().getStreamsCount() == 0 && !of.request().hasPrefix());
        return all;
    }

    private PullRequest.Builder request(Collection<String> streams, boolean withPrefix, boolean waits) {
        var request = PullRequest.newBuilder().addAllStreams(streams).setAnnotate(true)
                .setNewest(!isRestored && options.get(START) == MillraceOptions.Start.NEWEST)
                .setFollow(!scan.isBounded() || scan.sharesEnd());
        options.getOptional(PREFIX).filter(prefix -> withPrefix).ifPresent(request::setPrefix);
        if (options.get(START) == MillraceOptions.Start.CURSOR) {
            boolean hasOnlyInserts = !request.hasPrefix() && options.get(INSERT_ONLY).containsAll(streams);
            request.setConsumer(options.get(CONSUMER))
                    .setWithRows(options.get(MillraceOptions.KEEPS_ROWS) && !hasOnlyInserts);
        }
        return waits ? request.setWatermarkMs(ALIGNED_WATERMARK_MS) : request;
    }

    private boolean isRemoved(String stream) {
        return options.get(REMOVED).contains(stream);
    }

    private void checkChange(PullRequest old, boolean isAllowed) {
        var now = request(new TreeSet<>(options.get(STREAMS)), true, false).build();
        checkState(isAllowed, "the restored source read %s, and cannot change to %s", show(old), show(now));
    }

    private static String show(PullRequest request) {
        return request.getStreamsList() + (request.hasPrefix() ? " and " + request.getPrefix() + "*" : "");
    }
}
