package zkcells;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.Collections;
import java.util.List;
import org.apache.zookeeper.ZooKeeper;

/** An ensemble with the constructors and methods of Curator's class of this name. It is stopped until {@link #start}. */
public class TestingCluster extends Ensemble {
    private final List<InstanceSpec> instances = new ArrayList<>();

    /** Creates an ensemble of {@code size} members on free ports. */
    public TestingCluster(int size) {
        this(Collections.nCopies(size, new InstanceSpec(null, 0, -1, -1, true, -1)));
    }

    /** Creates an ensemble with a member for each spec. The specs must have the same settings, except for the port. */
    public TestingCluster(InstanceSpec... specs) {
        this(Arrays.asList(specs));
    }

    /** Like {@link #TestingCluster(InstanceSpec...)}. */
    public TestingCluster(Collection<InstanceSpec> specs) {
        super(options(specs));
        for (InstanceSpec spec : specs) {
            int member = instances.size() + 1;
            instances.add(spec.asMember(member, port(member)));
        }
        try {
            stop();
        } catch (IOException cause) {
            throw new UncheckedIOException(cause);
        }
    }

    /** Returns the spec of each member. */
    public Collection<InstanceSpec> getInstances() {
        return new ArrayList<>(instances);
    }

    /** Returns a handle for each member. */
    public List<TestingZooKeeperServer> getServers() {
        List<TestingZooKeeperServer> servers = new ArrayList<>();
        for (InstanceSpec instance : instances) {
            servers.add(new TestingZooKeeperServer(this, servers.size() + 1, instance));
        }
        return servers;
    }

    /** Stops a member. Returns false if {@code instance} is not in this ensemble. */
    public boolean killServer(InstanceSpec instance) throws IOException {
        int index = instances.indexOf(instance);
        if (index >= 0) {
            stop(index + 1);
        }
        return index >= 0;
    }

    /** Stops a member if it runs, and starts it. Returns false if {@code instance} is not in this ensemble. */
    public boolean restartServer(InstanceSpec instance) throws IOException {
        int index = instances.indexOf(instance);
        if (index >= 0) {
            restart(index + 1);
        }
        return index >= 0;
    }

    /** Returns the member that {@code client} is connected to, or null. */
    public InstanceSpec findConnectionInstance(ZooKeeper client) throws IOException {
        for (Member member : state()) {
            if (member.sessions.contains(client.getSessionId())) {
                return instances.get(member.id - 1);
            }
        }
        return null;
    }

    @Override
    public void stop() throws IOException {
        if (isOpen()) {
            super.stop();
        }
    }

    private static String[] options(Collection<InstanceSpec> specs) {
        if (specs.stream().map(InstanceSpec::options).distinct().count() != 1) {
            throw new IllegalArgumentException("a TestingCluster needs one or more members with the same settings");
        }
        List<String> options = specs.iterator().next().options();
        options.add("--members=" + specs.size());
        specs.forEach(spec -> options.add("--port=" + spec.getPort()));
        return options.toArray(new String[0]);
    }
}
