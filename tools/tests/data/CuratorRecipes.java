import static org.apache.zookeeper.CreateMode.EPHEMERAL;

import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.TimeUnit;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.atomic.DistributedAtomicLong;
import org.apache.curator.framework.recipes.barriers.DistributedBarrier;
import org.apache.curator.framework.recipes.barriers.DistributedDoubleBarrier;
import org.apache.curator.framework.recipes.cache.CuratorCache;
import org.apache.curator.framework.recipes.leader.LeaderLatch;
import org.apache.curator.framework.recipes.locks.InterProcessMultiLock;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.framework.recipes.locks.InterProcessReadWriteLock;
import org.apache.curator.framework.recipes.locks.InterProcessSemaphoreV2;
import org.apache.curator.framework.recipes.nodes.GroupMember;
import org.apache.curator.framework.recipes.nodes.PersistentNode;
import org.apache.curator.framework.recipes.nodes.PersistentTtlNode;
import org.apache.curator.framework.recipes.queue.SimpleDistributedQueue;
import org.apache.curator.framework.recipes.shared.SharedCount;
import org.apache.curator.retry.RetryOneTime;

/** Uses the recipes of Curator once, on the server that the first argument names. */
class CuratorRecipes {
    static void check(boolean isRight, String what) {
        if (!isRight) throw new AssertionError(what);
    }

    static void until(Callable<Boolean> condition, String what) throws Exception {
        for (long end = System.nanoTime() + 20_000_000_000L; !condition.call(); Thread.sleep(5)) {
            check(System.nanoTime() < end, what);
        }
    }

    static CuratorFramework connect(String address) {
        var client = CuratorFrameworkFactory.newClient(address, new RetryOneTime(100));
        client.start();
        return client;
    }

    public static void main(String[] arguments) throws Exception {
        try (var first = connect(arguments[0]); var second = connect(arguments[0])) {
            locks(first, second);
            barriers(first, second);
            counters(first, second);
            nodes(first, second);
        }
        System.exit(0);
    }

    static void locks(CuratorFramework first, CuratorFramework second) throws Exception {
        var mutex = new InterProcessMutex(first, "/mutex");
        var other = new InterProcessMultiLock(second, List.of("/mutex", "/mutex-2"));
        mutex.acquire();
        check(!other.acquire(50, TimeUnit.MILLISECONDS), "two holders of a mutex");
        mutex.release();
        check(other.acquire(20, TimeUnit.SECONDS), "a free mutex");
        other.release();

        var reader = new InterProcessReadWriteLock(first, "/shared").readLock();
        var writer = new InterProcessReadWriteLock(second, "/shared").writeLock();
        reader.acquire();
        check(!writer.acquire(50, TimeUnit.MILLISECONDS), "a reader and a writer");
        reader.release();
        check(writer.acquire(20, TimeUnit.SECONDS), "a free lock for writers");

        var permit = new InterProcessSemaphoreV2(first, "/semaphore", 1).acquire();
        var semaphore = new InterProcessSemaphoreV2(second, "/semaphore", 1);
        check(semaphore.acquire(50, TimeUnit.MILLISECONDS) == null, "two holders of a permit");
        permit.close();
        check(semaphore.acquire(20, TimeUnit.SECONDS) != null, "a free permit");

        var leader = new LeaderLatch(first, "/leader");
        leader.start();
        leader.await();
        try (var follower = new LeaderLatch(second, "/leader")) {
            follower.start();
            check(!follower.hasLeadership(), "two leaders");
            leader.close();
            follower.await();
        }
    }

    static void barriers(CuratorFramework first, CuratorFramework second) throws Exception {
        var barrier = new DistributedBarrier(first, "/barrier");
        barrier.setBarrier();
        check(!new DistributedBarrier(second, "/barrier").waitOnBarrier(50, TimeUnit.MILLISECONDS), "a barrier");
        barrier.removeBarrier();
        check(new DistributedBarrier(second, "/barrier").waitOnBarrier(20, TimeUnit.SECONDS), "no barrier");

        var thread = Executors.newSingleThreadExecutor();
        var both = new DistributedDoubleBarrier(first, "/double", 2);
        var entered = thread.submit(() -> both.enter(20, TimeUnit.SECONDS));
        check(new DistributedDoubleBarrier(second, "/double", 2).enter(20, TimeUnit.SECONDS), "a double barrier");
        check(entered.get(), "the other side of a double barrier");
        thread.shutdown();
    }

    static void counters(CuratorFramework first, CuratorFramework second) throws Exception {
        new DistributedAtomicLong(first, "/atomic", new RetryOneTime(10)).add(5L);
        var atomic = new DistributedAtomicLong(second, "/atomic", new RetryOneTime(10));
        check(atomic.increment().postValue() == 6, "an atomic number");

        try (var one = new SharedCount(first, "/count", 1); var other = new SharedCount(second, "/count", 1)) {
            one.start();
            other.start();
            one.setCount(2);
            until(() -> other.getCount() == 2, "a shared count");
        }

        new SimpleDistributedQueue(first, "/queue").offer("item".getBytes());
        check(new String(new SimpleDistributedQueue(second, "/queue").take()).equals("item"), "a queue");
    }

    static void nodes(CuratorFramework first, CuratorFramework second) throws Exception {
        try (var cache = CuratorCache.build(second, "/tree"); var one = new GroupMember(first, "/group", "one");
                var other = new GroupMember(second, "/group", "two");
                var node = new PersistentNode(first, EPHEMERAL, false, "/tree/kept", new byte[0]);
                var temporary = new PersistentTtlNode(first, "/tree/temporary", 60_000, new byte[0])) {
            cache.start();
            one.start();
            other.start();
            node.start();
            temporary.start();
            until(() -> one.getCurrentMembers().size() == 2, "the members of a group");
            until(() -> cache.get("/tree/kept").isPresent(), "a cache");
            until(() -> cache.get("/tree/temporary").isPresent(), "a node with a TTL");
            second.delete().forPath("/tree/kept");
            until(() -> second.checkExists().forPath("/tree/kept") != null, "a node that is created again");
            first.create().creatingParentContainersIfNeeded().forPath("/tree/a/b");
            first.transaction().forOperations(
                    first.transactionOp().check().forPath("/tree/a"),
                    first.transactionOp().delete().forPath("/tree/a/b"));
            until(() -> cache.get("/tree/a/b").isEmpty(), "an empty container");
        }
    }
}
