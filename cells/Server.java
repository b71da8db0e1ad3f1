import org.apache.zookeeper.server.quorum.CommitProcessor;
import org.apache.zookeeper.server.quorum.QuorumPeerMain;

/**
 * Runs a ZooKeeper server, and works around ZOOKEEPER-4537 in 3.8.0, the version of Debian 12.
 *
 * <p>The commit processor can miss a wake-up, and then holds a request until the next one arrives.
 * An idle server may not reply for seconds, which expires the short sessions of tests. An extra wake-up
 * is harmless: the processor checks its queues, and waits again.
 */
public final class Server {
    private static final long PAUSE_MILLIS = 100;

    public static void main(String[] arguments) {
        Thread waker = new Thread(Server::wakeProcessors, "waker");
        waker.setDaemon(true);
        waker.start();
        QuorumPeerMain.main(arguments);
    }

    private static void wakeProcessors() {
        while (true) {
            // Each election starts a new processor.
            Thread[] threads = new Thread[2 * Thread.activeCount()];
            Thread.enumerate(threads);
            for (Thread thread : threads) {
                if (thread instanceof CommitProcessor) {
                    synchronized (thread) {
                        thread.notifyAll();
                    }
                }
            }
            try {
                Thread.sleep(PAUSE_MILLIS);
            } catch (InterruptedException stopped) {
                return;
            }
        }
    }
}
