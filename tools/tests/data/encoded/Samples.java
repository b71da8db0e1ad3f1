import java.io.*;
import java.util.*;
import java.util.zip.GZIPOutputStream;

/** Prints data in the forms of Java applications: a path and base64 per line. */
public class Samples {
    record Worker(String id, String host, int port, byte[] secret, List<String> tags) implements Serializable {}

    static final ByteArrayOutputStream bytes = new ByteArrayOutputStream();

    static void print(String path) {
        System.out.println(path + " " + Base64.getEncoder().encodeToString(bytes.toByteArray()));
        bytes.reset();
    }

    public static void main(String[] args) throws IOException {
        try (var out = new ObjectOutputStream(bytes)) {
            out.writeObject("gr\u00fc\u00dfe");
        }
        print("/java/string");
        try (var out = new ObjectOutputStream(bytes)) {
            out.writeObject(new Worker("worker-1", "10.0.0.7", 7078, new byte[2], new ArrayList<>(List.of("gpu"))));
        }
        print("/spark/master_status/worker_1");
        try (var out = new ObjectOutputStream(bytes)) {
            out.writeUTF("http://flink-1:8081");
            out.writeObject(UUID.fromString("b5fcd1d1-1987-451d-b5e4-e43f5ac4c55f"));
        }
        print("/flink/default/leader/rest_server/connection_info");
        var data = new DataOutputStream(bytes);
        data.writeInt(42);
        print("/flink/default/jobs/1/checkpoint_id_counter");
        data.writeByte(1);
        data.writeInt(2);
        for (String text : new String[] {"offset", "17", "cursor", null}) {
            data.writeBoolean(text != null);
            if (text != null) data.writeUTF(text);
        }
        print("/nifi/components/1");
        try (var out = new GZIPOutputStream(bytes)) {
            out.write("{\"id\":\"events\",\"simpleFields\":{\"REPLICAS\":\"3\"}}".getBytes());
        }
        print("/pinot/IDEALSTATES/events");
    }
}
