// Registers services with Curator 5.4.0 at a mirror's source, and lists them with a ServiceCache on its protected copy.
//
//     CuratorRegistry SOURCE_SERVERS COPY_SERVERS
//
// kazoo_mirror.py sends it the commands of `execute`. It prints one line of JSON after each.

import java.util.Scanner;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.retry.RetryOneTime;
import org.apache.curator.x.discovery.ServiceCache;
import org.apache.curator.x.discovery.ServiceDiscovery;
import org.apache.curator.x.discovery.ServiceDiscoveryBuilder;
import org.apache.curator.x.discovery.ServiceInstance;
import org.apache.zookeeper.KeeperException;

public class CuratorRegistry {
    static ServiceDiscovery<Void> source;
    static ServiceDiscovery<Void> copy;
    static ServiceCache<Void> cache;

    static ServiceDiscovery<Void> connect(String servers) throws Exception {
        CuratorFramework client = CuratorFrameworkFactory.newClient(servers, new RetryOneTime(1000));
        client.start();
        ServiceDiscovery<Void> discovery = ServiceDiscoveryBuilder.builder(Void.class).client(client).basePath("/services").build();
        discovery.start();
        return discovery;
    }

    static ServiceInstance<Void> instance(String port) throws Exception {
        return ServiceInstance.<Void>builder().name("web").id("web" + port).address("127.0.0.1").port(Integer.parseInt(port)).build();
    }

    /** Replaces the cache by a new one. Returns false, and keeps the old one, if the new one gets NoAuth. */
    static boolean startCache() throws Exception {
        ServiceCache<Void> next = copy.serviceCacheBuilder().name("web").build();
        try {
            next.start();
        } catch (KeeperException.NoAuthException denied) {
            return false;
        }
        cache = next;
        return true;
    }

    static Object execute(String[] words) throws Exception {
        switch (words[0]) {
            case "register":
                source.registerService(instance(words[1]));
                return true;
            case "unregister":
                source.unregisterService(instance(words[1]));
                return true;
            case "start-cache":
                return startCache();
            case "ports":
                return cache.getInstances().stream().map(ServiceInstance::getPort).sorted().toList();
            case "names":
                return copy.queryForNames().stream().sorted().map(name -> '"' + name + '"').toList();
            default:
                throw new IllegalArgumentException(words[0]);
        }
    }

    public static void main(String[] args) throws Exception {
        source = connect(args[0]);
        copy = connect(args[1]);
        for (Scanner input = new Scanner(System.in); input.hasNextLine();) {
            System.out.println(execute(input.nextLine().split(" ")));
        }
        System.exit(0);
    }
}
