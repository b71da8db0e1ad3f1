// Operations of Curator whose round trips a proxy counts: one more command of `CuratorLocks`.
// `kazoo_round_trips.py` describes it.

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.api.BackgroundPathable;
import org.apache.curator.framework.api.CuratorEvent;
import org.apache.curator.framework.recipes.barriers.DistributedDoubleBarrier;
import org.apache.curator.framework.recipes.cache.CuratorCache;
import org.apache.curator.framework.recipes.cache.CuratorCacheListener;
import org.apache.curator.framework.recipes.leader.LeaderLatch;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.locks.InterProcessSemaphoreV2;
import org.apache.curator.framework.recipes.queue.DistributedQueue;
import org.apache.curator.framework.recipes.queue.QueueBuilder;
import org.apache.curator.retry.RetryOneTime;

final class CuratorRoundTrips {
    /** Long enough to keep pings out of the counts. */
    private static final int SESSION_MS = 60000;
    /** The time limit for a view or a reply. */
    private static final long PATIENCE_S = 120;
    private static final int PERMITS = 3;

    static Object[] run(String servers, String operation, String top) throws Exception {
        try (var client = CuratorFrameworkFactory.newClient(servers, SESSION_MS, 15000, new RetryOneTime(50));
                var queue = producer(client, top)) {
            if (!operation.equals("ConnectAndGet")) {
                client.start();
                client.blockUntilConnected();
            }
            prepare(client, queue, operation, top);
            CuratorLocks.event("round-trips", "ready");
            perform(client, queue, operation, top);
        }
        return new Object[0];
    }

    /** A producer needs no lock path, which would cost it another round trip. */
    private static DistributedQueue<String> producer(CuratorFramework client, String top) {
        return QueueBuilder.builder(client, null, new CuratorQueues.Text(), top + "/queue")
            .putInBackground(false)
            .buildQueue();
    }

    /** Makes the earlier use of a recipe that `operation` assumes. */
    private static void prepare(CuratorFramework client, DistributedQueue<String> queue, String operation, String top)
            throws Exception {
        switch (operation) {
            case "Semaphore":
                // The recipe would create containers, which servers delete at any time.
                client.create().creatingParentsIfNeeded().forPath(top + "/semaphore/locks");
                client.create().forPath(top + "/semaphore/leases");
                break;
            case "FirstPut":
                client.create().forPath(top + "/queue");
                queue.start();
                break;
            case "LaterPut":
                queue.start();
                queue.put("item");
                break;
            default:
                break;
        }
    }

    /** Calls `done` as soon as the operation has its result. Closing the session releases what it holds. */
    private static void perform(CuratorFramework client, DistributedQueue<String> queue, String operation, String top)
            throws Exception {
        String tablets = top + "/tablets";
        switch (operation) {
            case "ConnectAndGet":
                client.start();
                client.getData().forPath(top);
                done(0);
                break;
            case "Lock":
                new InterProcessMutex(client, top + "/lock").acquire();
                done(0);
                break;
            case "Semaphore":
                new InterProcessSemaphoreV2(client, top + "/semaphore", PERMITS).acquire();
                done(0);
                break;
            case "Election":
                try (var latch = new LeaderLatch(client, top + "/election")) {
                    latch.start();
                    latch.await();
                    done(0);
                }
                break;
            case "DoubleBarrier":
                new DistributedDoubleBarrier(client, top + "/barrier", 1).enter();
                done(0);
                break;
            case "FirstPut":
            case "LaterPut":
                queue.put("item");
                done(0);
                break;
            case "Resolve":
                done(readActions(client, tablets, path -> send(client.checkExists(), path)));
                break;
            case "ReadMatches":
                done(readActions(client, tablets, path -> send(client.getData(), path)));
                break;
            case "View":
                view(client, tablets);
                break;
            case "ReadTree":
                done(readTree(client, tablets));
                break;
            default:
                throw new IllegalArgumentException("no such operation");
        }
    }

    private static void done(long actions) throws Exception {
        CuratorLocks.event("round-trips", "done", "actions", actions);
    }

    private interface AsyncRead {
        CompletableFuture<CuratorEvent> send(String path) throws Exception;
    }

    private static CompletableFuture<CuratorEvent> send(BackgroundPathable<?> read, String path) throws Exception {
        var reply = new CompletableFuture<CuratorEvent>();
        read.inBackground((client, event) -> reply.complete(event)).forPath(path);
        return reply;
    }

    private static long readActions(CuratorFramework client, String tablets, AsyncRead read) throws Exception {
        List<CompletableFuture<CuratorEvent>> replies = new ArrayList<>();
        for (String name : client.getChildren().forPath(tablets)) {
            replies.add(read.send(tablets + "/" + name + "/action"));
        }
        return countActions(replies);
    }

    private static void view(CuratorFramework client, String tablets) throws Exception {
        var loaded = new CompletableFuture<Void>();
        try (var cache = CuratorCache.build(client, tablets)) {
            cache.listenable().addListener(CuratorCacheListener.builder().forInitialized(() -> loaded.complete(null)).build());
            cache.start();
            loaded.get(PATIENCE_S, TimeUnit.SECONDS);
            done(cache.stream().filter(node -> node.getPath().endsWith("/action")).count());
        }
    }

    /** Sends all requests of a level at once. */
    private static long readTree(CuratorFramework client, String root) throws Exception {
        List<CompletableFuture<CuratorEvent>> nodes = new ArrayList<>();
        List<String> level = List.of(root);
        while (!level.isEmpty()) {
            List<CompletableFuture<CuratorEvent>> listings = new ArrayList<>();
            for (String path : level) {
                nodes.add(send(client.getData(), path));
                listings.add(send(client.getChildren(), path));
            }
            level = new ArrayList<>();
            for (var listing : listings) {
                CuratorEvent reply = listing.get(PATIENCE_S, TimeUnit.SECONDS);
                for (String name : reply.getChildren()) {
                    level.add(reply.getPath() + "/" + name);
                }
            }
        }
        return countActions(nodes);
    }

    private static long countActions(List<CompletableFuture<CuratorEvent>> replies) throws Exception {
        long actions = 0;
        for (var pending : replies) {
            CuratorEvent reply = pending.get(PATIENCE_S, TimeUnit.SECONDS);
            if (reply.getStat() != null && reply.getPath().endsWith("/action")) {
                actions++;
            }
        }
        return actions;
    }
}
