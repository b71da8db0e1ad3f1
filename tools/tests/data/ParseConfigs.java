import org.apache.zookeeper.server.quorum.QuorumPeerConfig;

/** Prints for each zoo.cfg among the arguments whether ZooKeeper's parser accepts it. */
public class ParseConfigs {
    public static void main(String[] files) {
        for (String file : files) {
            // The parser keeps these settings in static fields.
            QuorumPeerConfig.setStandaloneEnabled(true);
            QuorumPeerConfig.setReconfigEnabled(false);
            try {
                new QuorumPeerConfig().parse(file);
                System.out.println("accepts");
            } catch (Exception refusal) {
                System.out.println("refuses");
            }
        }
    }
}
