// Queues and counters of Curator: more commands of `CuratorLocks`. `kazoo_queues.py` describes them.
//
// The lock path of the queue PATH is PATH-locks. A PRIORITY other than `-` selects DistributedPriorityQueue.
// Only Curator has these commands:
//
//     queue-put-multi PATH ITEM…     stores all items in one node
//     queue-consume PATH PRIORITY    starts a consumer, which runs until the process exits
//     queue-next                     waits until that consumer has got another item. "item"
//
// The KIND of a counter is `long` (DistributedAtomicLong), `integer` (DistributedAtomicInteger) or `shared`
// (SharedCount).

import static java.nio.charset.StandardCharsets.UTF_8;

import java.util.Arrays;
import java.util.Iterator;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicLong;

import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.recipes.atomic.AtomicValue;
import org.apache.curator.framework.recipes.atomic.DistributedAtomicInteger;
import org.apache.curator.framework.recipes.atomic.DistributedAtomicLong;
import org.apache.curator.framework.recipes.queue.QueueBuilder;
import org.apache.curator.framework.recipes.queue.QueueConsumer;
import org.apache.curator.framework.recipes.queue.QueueSerializer;
import org.apache.curator.framework.recipes.shared.SharedCount;
import org.apache.curator.framework.state.ConnectionState;
import org.apache.curator.retry.RetryNTimes;

final class CuratorQueues {
    /** The time limit for an item. */
    private static final long PATIENCE_S = 60;
    private static final BlockingQueue<String> consumed = new LinkedBlockingQueue<>();

    static final class Text implements QueueSerializer<String> {
        @Override
        public byte[] serialize(String item) {
            return item.getBytes(UTF_8);
        }

        @Override
        public String deserialize(byte[] bytes) {
            return new String(bytes, UTF_8);
        }
    }

    private interface Consumer extends QueueConsumer<String> {
        @Override
        default void stateChanged(CuratorFramework client, ConnectionState state) {}
    }

    static Object[] run(CuratorFramework client, String name, String[] args) throws Exception {
        switch (name) {
            case "queue-put":
                return put(client, args[0], args[1], Arrays.copyOfRange(args, 2, args.length));
            case "queue-put-multi":
                return putMulti(client, args[0], Arrays.copyOfRange(args, 1, args.length));
            case "queue-consume":
                return consume(client, args[0], args[1]);
            case "queue-next":
                return next();
            case "queue-rate":
                return rate(client, args[0], Integer.parseInt(args[1]));
            case "counter-add":
                return add(client, args[0], args[1], Integer.parseInt(args[2]));
            default:
                throw new IllegalArgumentException("no such command");
        }
    }

    private static QueueBuilder<String> builder(CuratorFramework client, String path, Consumer consumer) {
        return QueueBuilder.builder(client, consumer, new Text(), path).lockPath(path + "-locks").putInBackground(false);
    }

    private static Object[] put(CuratorFramework client, String path, String priority, String[] items) throws Exception {
        if (priority.equals("-")) {
            try (var queue = builder(client, path, null).buildQueue()) {
                queue.start();
                for (String item : items) {
                    queue.put(item);
                }
            }
        } else {
            try (var queue = builder(client, path, null).buildPriorityQueue(0)) {
                queue.start();
                for (String item : items) {
                    queue.put(item, Integer.parseInt(priority));
                }
            }
        }
        return new Object[0];
    }

    private static Object[] putMulti(CuratorFramework client, String path, String[] items) throws Exception {
        Iterator<String> rest = Arrays.asList(items).iterator();
        try (var queue = builder(client, path, null).buildQueue()) {
            queue.start();
            queue.putMulti(() -> rest.hasNext() ? rest.next() : null);
        }
        return new Object[0];
    }

    private static Object[] consume(CuratorFramework client, String path, String priority) throws Exception {
        QueueBuilder<String> builder = builder(client, path, consumed::add);
        if (priority.equals("-")) {
            builder.buildQueue().start();
        } else {
            builder.buildPriorityQueue(0).start();
        }
        return new Object[0];
    }

    private static Object[] next() throws Exception {
        String item = consumed.poll(PATIENCE_S, TimeUnit.SECONDS);
        if (item == null) {
            throw new TimeoutException("no item");
        }
        return new Object[] {"item", item};
    }

    private static Object[] rate(CuratorFramework client, String path, int count) throws Exception {
        // An item is acknowledged when the next one arrives.
        CountDownLatch left = new CountDownLatch(count + 1);
        AtomicLong start = new AtomicLong();
        Consumer consumer = item -> {
            start.compareAndSet(0, System.nanoTime());
            left.countDown();
        };
        try (var queue = builder(client, path, consumer).buildQueue()) {
            queue.start();
            if (!left.await(4 * PATIENCE_S, TimeUnit.SECONDS)) {
                throw new TimeoutException("too few items");
            }
            return new Object[] {"per_second", count * 1e9 / (System.nanoTime() - start.get())};
        }
    }

    private static Object[] add(CuratorFramework client, String path, String kind, int times) throws Exception {
        RetryNTimes retry = new RetryNTimes(1000, 1);
        switch (kind) {
            case "long":
                var wide = new DistributedAtomicLong(client, path, retry);
                return repeat(times, wide::increment, wide::get);
            case "integer":
                var narrow = new DistributedAtomicInteger(client, path, retry);
                return repeat(times, narrow::increment, narrow::get);
            case "shared":
                try (var count = new SharedCount(client, path, 0)) {
                    count.start();
                    for (int done = 0; done < times;) {
                        var before = count.getVersionedValue();
                        done += count.trySetCount(before, before.getValue() + 1) ? 1 : 0;
                    }
                    return new Object[] {"value", count.getCount()};
                }
            default:
                throw new IllegalArgumentException("no such counter");
        }
    }

    private static <T> Object[] repeat(int times, Callable<AtomicValue<T>> increment, Callable<AtomicValue<T>> get)
            throws Exception {
        for (int done = 0; done < times;) {
            done += increment.call().succeeded() ? 1 : 0;
        }
        return new Object[] {"value", get.call().postValue()};
    }
}
