// Registers services with Curator 5.4.0 at a mirror's source, and lists them with a ServiceCache on its protected copy.
// kazoo_mirror.py passes the connect strings of both.

import java.util.Set;
import java.util.stream.Collectors;
import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.retry.RetryOneTime;
import org.apache.curator.x.discovery.ServiceCache;
import org.apache.curator.x.discovery.ServiceDiscovery;
import org.apache.curator.x.discovery.ServiceDiscoveryBuilder;
import org.apache.curator.x.discovery.ServiceInstance;

public class CuratorRegistry {
    static ServiceDiscovery<Void> connect(String servers) throws Exception {
        CuratorFramework client = CuratorFrameworkFactory.newClient(servers, new RetryOneTime(1000));
        client.start();
        ServiceDiscovery<Void> discovery = ServiceDiscoveryBuilder.builder(Void.class).client(client).basePath("/services").build();
        discovery.start();
        return discovery;
    }

    static ServiceInstance<Void> instance(int port) throws Exception {
        return ServiceInstance.<Void>builder().name("web").id("web" + port).address("127.0.0.1").port(port).build();
    }

    static void expect(ServiceCache<Void> cache, Set<Integer> ports) throws Exception {
        for (int tries = 0; tries < 600; tries++) {
            if (cache.getInstances().stream().map(ServiceInstance::getPort).collect(Collectors.toSet()).equals(ports)) {
                return;
            }
            Thread.sleep(100);
        }
        throw new AssertionError("the copy has " + cache.getInstances() + " instead of the ports " + ports);
    }

    public static void main(String[] args) throws Exception {
        ServiceDiscovery<Void> source = connect(args[0]);
        source.registerService(instance(1));
        ServiceCache<Void> cache = connect(args[1]).serviceCacheBuilder().name("web").build();
        cache.start();
        expect(cache, Set.of(1));
        source.registerService(instance(2));
        expect(cache, Set.of(1, 2));
        source.unregisterService(instance(1));
        expect(cache, Set.of(2));
        System.out.println("Curator's ServiceCache on the copy has seen services join and leave");
        System.exit(0);
    }
}
