use super::*;

fn parse(text: &str) -> Result<Address, String> {
    Address::parse(text, Path::new("/etc/zookeeper"))
}

#[test]
fn good_addresses() {
    for (given, expected) in [
        ("db1", "db1:2181"),
        ("db1:2182", "db1:2182"),
        ("db1:2181,db2", "db1:2181,db2:2181"),
        (" db1:1 , db2:2 ", "db1:1,db2:2"),
        ("10.0.0.1:2181,[::1]:2182,[fe80::1]", "10.0.0.1:2181,[::1]:2182,[fe80::1]:2181"),
        ("db1/", "db1:2181"),
        ("my_host-1.example.com/app/x", "my_host-1.example.com:2181/app/x"),
    ] {
        assert_eq!(parse(given).map(|address| address.to_string()), Ok(expected.into()), "{given}");
    }
    assert_eq!(parse("memory:"), Ok(Address::Memory(None)));
    let tree = Address::Memory(Some("/etc/zookeeper/trees/nyc.json".into()));
    assert_eq!(tree.to_string(), "memory:/etc/zookeeper/trees/nyc.json");
    assert_eq!(parse("memory:trees/nyc.json"), Ok(tree));
    assert_eq!(parse("memory:/x.json"), Ok(Address::Memory(Some("/x.json".into()))));
}

#[test]
fn bad_addresses_say_why() {
    for (given, why) in [
        ("", "the address is empty"),
        ("a:1,", "a host is missing in \"a:1,\""),
        (",a:1", "a host is missing in \",a:1\""),
        ("a:1,,b:1", "a host is missing in \"a:1,,b:1\""),
        ("a:", "\"\" is not a port from 1 to 65535 in \"a:\""),
        ("a:0", "\"0\" is not a port from 1 to 65535 in \"a:0\""),
        ("a:65536", "\"65536\" is not a port from 1 to 65535 in \"a:65536\""),
        ("a:+1", "\"+1\" is not a port from 1 to 65535 in \"a:+1\""),
        ("a:x", "\"x\" is not a port from 1 to 65535 in \"a:x\""),
        (":2181", "\"\" is not a host name in \":2181\""),
        ("a b:1", "\"a b\" is not a host name in \"a b:1\""),
        ("::1", "\"::1\" has more than one colon (write IPv6 as [::1]:2181) in \"::1\""),
        ("[::1", "\"[::1\" has no closing bracket in \"[::1\""),
        ("[x]:1", "\"x\" is not an IPv6 address in \"[x]:1\""),
        ("[::1]2181", "\"2181\" is not a port in \"[::1]2181\""),
        ("http://a:1", "\"\" is not a port from 1 to 65535 in \"http://a:1\""),
    ] {
        assert_eq!(parse(given), Err(format!("{why}; {EXPECTED}")));
    }
    for (given, why) in [
        ("a:1/x,b:1/x", "the chroot \"/x,b:1/x\" has a comma: write it once, after the last host"),
        ("a:1/x/", "the chroot \"/x/\" is not a path: it must not end with /"),
        ("a:1/x/../y", "the chroot \"/x/../y\" is not a path: .. is not a name in ZooKeeper"),
    ] {
        assert_eq!(parse(given), Err(format!("{why} in {given:?}; {EXPECTED}")));
    }
}

#[test]
fn a_read_server_needs_a_port_and_has_no_chroot() {
    assert_eq!(parse_read_server("a:14850, b:2"), Ok("a:14850,b:2".into()));
    let expected = "expected \"host:port,host:port\"";
    assert_eq!(parse_read_server("a"), Err(format!("\"a\" has no port in \"a\"; {expected}")));
    assert_eq!(
        parse_read_server("a:1/x"),
        Err(format!("\"1/x\" is not a port from 1 to 65535 in \"a:1/x\"; {expected}"))
    );
}
