import java.util.concurrent.CountDownLatch;
import org.apache.zookeeper.CreateMode;
import org.apache.zookeeper.Watcher.Event.KeeperState;
import org.apache.zookeeper.ZooDefs.Ids;
import org.apache.zookeeper.ZooKeeper;

/** Authenticates at the server in the argument, and prints the identity that the ACL of a new node gets. */
public final class KerberosClient {
    public static void main(String[] arguments) throws Exception {
        CountDownLatch done = new CountDownLatch(1);
        ZooKeeper zk = new ZooKeeper(arguments[0], 30_000, event -> {
            if (event.getState() != KeeperState.SyncConnected) {
                done.countDown();
            }
        });
        done.await();
        String path = zk.create("/java", new byte[0], Ids.CREATOR_ALL_ACL, CreateMode.EPHEMERAL_SEQUENTIAL);
        var id = zk.getACL(path, null).get(0).getId();
        System.out.println(id.getScheme() + ":" + id.getId());
        zk.close();
    }
}
