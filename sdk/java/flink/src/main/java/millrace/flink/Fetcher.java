package millrace.flink;

import java.util.ArrayDeque;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import millrace.client.MillraceException;
import millrace.client.Pull;
import millrace.v1.PullResponse;

/** Runs a pull on its own thread, so that the task can take checkpoints while no version arrives. */
final class Fetcher {
    private static final long QUEUE_BYTES_MAX = 4 << 20;
    private static final int QUEUE_VERSIONS_MAX = 1024;

    private final Thread thread;
    private final Queue<PullResponse> queue = new ArrayDeque<>();
    private CompletableFuture<Void> available = new CompletableFuture<>();
    private long queueBytes;
    private boolean hasEnded;
    private Throwable failure;

    Fetcher(Pull pull) {
        thread = new Thread(() -> run(pull), "millrace-pull");
        thread.setDaemon(true);
        thread.start();
    }

    /** Completes when {@link #take} would not wait. */
    synchronized CompletableFuture<Void> available() {
        return available;
    }

    /** The next version, or null at the end. */
    synchronized PullResponse take() throws InterruptedException {
        while (queue.isEmpty() && !hasEnded) {
            wait();
        }
        if (failure != null) {
            throw new IllegalStateException("the pull failed: " + failure.getMessage(), failure);
        }
        var version = queue.poll();
        queueBytes -= version == null ? 0 : version.getSerializedSize();
        if (queue.isEmpty() && !hasEnded) {
            available = new CompletableFuture<>();
        }
        notifyAll();
        return version;
    }

    synchronized boolean hasFailedWith(String code) {
        return failure instanceof MillraceException error && error.code().equals(code);
    }

    void close() {
        thread.interrupt();
    }

    private void run(Pull pull) {
        try (pull) {
            for (var version = pull.next(); version != null; version = pull.next()) {
                add(version);
            }
            end(null);
        } catch (Throwable error) {
            end(error);
        }
    }

    private synchronized void add(PullResponse version) throws InterruptedException {
        queue.add(version);
        queueBytes += version.getSerializedSize();
        available.complete(null);
        notifyAll();
        while (queueBytes >= QUEUE_BYTES_MAX || queue.size() >= QUEUE_VERSIONS_MAX) {
            wait();
        }
    }

    private synchronized void end(Throwable error) {
        failure = error;
        hasEnded = true;
        available.complete(null);
        notifyAll();
    }
}
