use super::*;

#[test]
fn slashes_at_the_end_are_ignored() {
    for (given, expected) in
        [("/zk/nyc/", "/zk/nyc"), ("/zk//", "/zk"), ("/", "/"), ("//", "/"), ("", "")]
    {
        assert_eq!(trimmed(given), expected);
    }
}

#[test]
fn literal_accepts_names_as_they_are_and_as_they_are_printed() {
    let names = ["a*", "a?b", "[::1]:2181", "{id}", r"DOMAIN\user", "it's a", "a", "[a]"];
    for node in names.map(|name| format!("/zk/nyc/{name}")) {
        assert_eq!(literal(&node).unwrap(), *node);
        assert_eq!(literal(&names::display_name(&node)).unwrap(), *node);
    }
    assert_eq!(literal(r"/zk/nyc/a\*/").unwrap(), "/zk/nyc/a*");
}
