use super::*;

#[test]
fn only_addresses_and_names_of_this_machine_may_write() {
    let may_write =
        |host: &str| is_local_host(&HeaderMap::from_iter([(header::HOST, host.parse().unwrap())]));
    let here = hostname::get().unwrap().into_string().unwrap();
    for host in ["127.0.0.1:8080", "[::1]:8080", "localhost", &format!("{here}:8080")] {
        assert!(may_write(host), "{host}");
    }
    for host in ["other.example", &format!("{here}.other.example:8080")] {
        assert!(!may_write(host), "{host}");
    }
}
