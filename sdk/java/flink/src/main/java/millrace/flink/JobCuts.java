package millrace.flink;

import java.util.Comparator;
import java.util.HashMap;
import java.util.HashSet;
import java.util.Map;
import java.util.NavigableMap;
import java.util.Objects;
import java.util.Set;
import java.util.TreeMap;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.stream.Collectors;
import millrace.flink.Events.Cut;
import millrace.flink.Events.Fetched;
import millrace.flink.Events.Horizon;

/**
 * Makes all sources of a job checkpoint at one version. Its enumerators share it in the JobManager.
 *
 * <p>No reader emits beyond the horizon, which is the lowest version that all have in memory. So each can
 * reach it before a checkpoint without waiting for the cluster. Sinks do not rely on that: each reader
 * reports what its checkpoint has, and output is committed only if those reports agree.
 */
final class JobCuts {
    static final int CHECKPOINTS_MAX = 64;
    private static final Map<String, JobCuts> JOBS = new ConcurrentHashMap<>();

    private final Set<Member> members = new HashSet<>();
    private final NavigableMap<Long, Checkpoint> checkpoints = new TreeMap<>();
    // By log.
    private final Map<Long, Long> boundedEnds = new HashMap<>();
    // By table.
    private final Map<String, UUID> queries = new HashMap<>();
    // The tables whose queries may differ from the restored ones.
    private final Set<String> changeable = new HashSet<>();
    private long lastWhole;

    /** One source. Its fields belong to the lock of its JobCuts. */
    static final class Member {
        private final Scan scan;
        private final boolean isRestored;
        private final int readerCount;
        private final Runnable onChange;
        private final Map<Integer, Fetched> fetched = new HashMap<>();
        private long lastCheckpoint;
        // Of a bounded scan; negative until it is known.
        private volatile long end;

        Member(Scan scan, ScanState first, int readerCount, Runnable onChange) {
            this.scan = scan;
            end = first.end();
            isRestored = first != ScanState.NEW;
            this.readerCount = readerCount;
            this.onChange = onChange;
        }

        long end() {
            return end;
        }
    }

    private record Reader(UUID scan, int index) {}

    enum Verdict { WHOLE, TORN, UNKNOWN }

    /** The readers' reports of one checkpoint. */
    static final class Checkpoint {
        private final Map<Member, Horizon> horizons = new HashMap<>();
        private final Map<Reader, Cut> cuts = new HashMap<>();
        // The sinks and groups that have taken it, and may still commit it.
        final Set<String> busySinks = ConcurrentHashMap.newKeySet();
        private final Set<UUID> restoredScans = new HashSet<>();
        private boolean isForgotten;

        synchronized Verdict verdict(Set<UUID> scans) {
            var found = cuts.keySet().stream().filter(of -> scans.contains(of.scan)).map(cuts::get).toList();
            if (found.stream().anyMatch(Objects::isNull)) {
                return Verdict.UNKNOWN;
            }
            var from = new HashMap<Long, Long>();
            found.forEach(cut -> from.merge(cut.log(), cut.from(), Math::max));
            boolean agree = found.stream().allMatch(cut -> from.get(cut.log()) <= cut.through());
            return agree && !isForgotten ? Verdict.WHOLE : Verdict.TORN;
        }

        synchronized boolean hasRestored(Set<UUID> scans) {
            return scans.stream().anyMatch(restoredScans::contains);
        }

        /** Without a cut, it waits for one. */
        private synchronized void put(Member member, int reader, Cut cut) {
            cuts.putIfAbsent(new Reader(member.scan.id(), reader), cut);
            if (member.isRestored) {
                restoredScans.add(member.scan.id());
            }
        }
    }

    static JobCuts join(String job, Member member) {
        return JOBS.compute(job, (id, found) -> (found == null ? new JobCuts() : found).add(member));
    }

    static void leave(String job, Member member) {
        JOBS.computeIfPresent(job, (id, found) -> found.remove(member) ? null : found);
    }

    /** Call it while the checkpoint is in progress. Without Millrace sources, every checkpoint is whole. */
    static Checkpoint find(String job, long checkpoint) {
        var cuts = JOBS.get(job);
        return cuts == null ? new Checkpoint() : cuts.find(checkpoint);
    }

    /** A sink or group has committed all that it can through this checkpoint. */
    static void finishSink(String job, long checkpoint, String sink) {
        var cuts = JOBS.get(job);
        if (cuts != null) {
            cuts.finishSink(checkpoint, sink);
        }
    }

    /** For a completed checkpoint, which every sink has therefore taken. */
    boolean areSinksDone(long id) {
        return find(id).busySinks.isEmpty();
    }

    /** Without a report, the reader has restarted. */
    synchronized void setFetched(Member member, int reader, Fetched report) {
        member.fetched.compute(reader, (key, old) -> report);
        members.forEach(each -> each.onChange.run());
    }

    synchronized Horizon horizon(Member member) {
        var latest = checkpoints.lastEntry();
        if (latest != null && latest.getKey() > member.lastCheckpoint) {
            return latest.getValue().horizons.getOrDefault(member, Horizon.NONE);
        }
        return currentHorizon(member);
    }

    /** The first source to call it fixes the horizons of all, until each has called it too. */
    synchronized Horizon begin(Member member, long id, Set<Integer> readers) {
        var checkpoint = checkpoints.computeIfAbsent(id, key -> new Checkpoint());
        members.forEach(each -> checkpoint.horizons.computeIfAbsent(each, this::currentHorizon));
        readers.forEach(reader -> checkpoint.put(member, reader, null));
        checkpoints.headMap(id - CHECKPOINTS_MAX).clear();
        release(member, id);
        return checkpoint.horizons.get(member);
    }

    synchronized void release(Member member, long checkpoint) {
        member.lastCheckpoint = Math.max(member.lastCheckpoint, checkpoint);
        member.onChange.run();
    }

    synchronized void report(Member member, int reader, Cut cut) {
        var checkpoint = find(cut.checkpoint());
        checkpoint.put(member, reader, cut);
        var scans = checkpoint.horizons.keySet().stream().map(of -> of.scan.id()).collect(Collectors.toSet());
        if (cut.checkpoint() > lastWhole && checkpoint.verdict(scans) == Verdict.WHOLE) {
            lastWhole = cut.checkpoint();
            members.forEach(each -> each.onChange.run());
        }
    }

    synchronized Map<String, UUID> queries() {
        return new TreeMap<>(queries);
    }

    /** Those that must equal the restored ones. */
    synchronized Map<String, UUID> checkedQueries() {
        var checked = queries();
        checked.keySet().removeAll(changeable);
        return checked;
    }

    synchronized long lastWhole() {
        return lastWhole;
    }

    private synchronized void finishSink(long id, String sink) {
        checkpoints.headMap(id, true).values().forEach(checkpoint -> checkpoint.busySinks.remove(sink));
        members.forEach(each -> each.onChange.run());
    }

    private synchronized Checkpoint find(long id) {
        var found = checkpoints.get(id);
        if (found == null) {
            found = new Checkpoint();
            found.isForgotten = true;
        }
        return found;
    }

    private Horizon currentHorizon(Member member) {
        // A reader without streams reports the highest version, and no log.
        var own = member.fetched.values().stream().min(Comparator.comparingLong(Fetched::version));
        if (member.scan.isBounded()) {
            if (own.isPresent()) {
                long end = member.end < 0 ? own.get().version() : member.end;
                boundedEnds.putIfAbsent(own.get().log(), end);
                member.end = member.end < 0 ? boundedEnds.get(own.get().log()) : end;
            }
            return own.isEmpty() ? Horizon.NONE : new Horizon(member.end, 0, false);
        }
        var all = members.stream().filter(each -> !each.scan.isBounded()).toList();
        if (members.size() == 1 && member.readerCount == 1) {
            return Horizon.UNLIMITED;
        } else if (own.isEmpty() || all.stream().anyMatch(each -> each.fetched.size() < each.readerCount)) {
            return Horizon.NONE;
        }
        var reports = all.stream().flatMap(each -> each.fetched.values().stream())
                .filter(report -> report.log() == own.get().log()).toList();
        long version = reports.stream().mapToLong(Fetched::version).min().orElseThrow();
        // A restored reader may have emitted beyond the horizon.
        var times = reports.stream().filter(report -> report.emitted() <= version).mapToLong(Fetched::timeMs);
        return new Horizon(version, times.max().orElse(0), false);
    }

    private synchronized JobCuts add(Member member) {
        // A failover replaces the enumerators one at a time.
        member.lastCheckpoint = checkpoints.isEmpty() ? 0 : checkpoints.lastKey();
        members.add(member);
        queries.put(member.scan.table(), member.scan.query());
        if (member.scan.options().get(MillraceOptions.ACCEPT_CHANGED_QUERY)) {
            changeable.add(member.scan.table());
        }
        return this;
    }

    /** Returns whether it was the last. */
    private synchronized boolean remove(Member member) {
        members.remove(member);
        return members.isEmpty();
    }
}
