// A Curator client for `tests/all/recipes/groups.rs`.
//
//     CuratorGroup PATH SERVERS
//
// It reads the commands `join ID DATA`, `leave` and `list`. After each, it prints the members as JSON.

import java.util.Scanner;
import java.util.StringJoiner;

import org.apache.curator.framework.CuratorFramework;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.nodes.GroupMember;
import org.apache.curator.retry.RetryNTimes;

public final class CuratorGroup {
    public static void main(String[] args) throws Exception {
        CuratorFramework client = CuratorFrameworkFactory.newClient(args[1], new RetryNTimes(5, 100));
        client.start();
        GroupMember member = null;
        for (Scanner input = new Scanner(System.in); input.hasNextLine();) {
            String[] words = input.nextLine().split(" ");
            if (words[0].equals("join")) {
                member = new GroupMember(client, args[0], words[1], words[2].getBytes());
                member.start();
            } else if (words[0].equals("leave")) {
                member.close();
                member = null;
            }
            StringJoiner members = new StringJoiner(", ", "{\"members\": {", "}}");
            if (member != null) {
                member.getCurrentMembers().forEach((id, data) -> members.add("\"" + id + "\": \"" + new String(data) + "\""));
            }
            System.out.println(members);
        }
        client.close();
    }
}
