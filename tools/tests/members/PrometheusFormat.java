import java.util.function.BiConsumer;
import org.apache.zookeeper.metrics.impl.DefaultMetricsProvider;

/**
 * Prints metrics in mntr as the Prometheus provider of ZooKeeper 3.8.3 does, whose jar is in no package here: all
 * numbers are doubles, and a summary has NAME_count and NAME_sum.
 */
public final class PrometheusFormat extends DefaultMetricsProvider {
    @Override
    public void dump(BiConsumer<String, Object> sink) {
        super.dump((name, value) -> sink.accept(
            name.replaceFirst("^cnt_(.*)", "$1_count").replaceFirst("^sum_(.*)", "$1_sum"),
            value instanceof Number ? (Object) ((Number) value).doubleValue() : value));
    }
}
