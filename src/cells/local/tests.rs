use super::*;

#[test]
fn the_host_name_contains_the_cell() {
    for (host, cell) in [
        ("nyc-db-1.x.y", "nyc"),
        ("sjl1", "sj"),
        ("sj", "sj"),
        ("NYC-DB-1", "nyc"),
        ("SJL1.example.com", "sj"),
        ("a-1", "a"),
        ("localhost", "lo"),
    ] {
        assert_eq!(cell_of_host(host).unwrap().as_str(), cell, "{host}");
    }
}

#[test]
fn a_host_name_without_a_cell_is_an_error() {
    let line = |host: &str| cell_of_host(host).unwrap_err().to_string();
    let how = "set the local cell (--local-cell, or ZK_CLIENT_LOCAL_CELL)";
    for host in ["", "x", "-foo", ".nyc-1"] {
        assert_eq!(
            line(host),
            format!(
                "cell local: unknown cell: the host name {host:?} is too short to contain a \
                 cell; {how}"
            )
        );
    }
    assert_eq!(
        line("local-1"),
        format!(
            "cell local: unknown cell: the host name \"local-1\" gives the cell \"local\", \
             but local cannot be the local cell; {how}"
        )
    );
    assert_eq!(
        line("ünÿ"),
        format!(
            "cell local: unknown cell: the host name \"ünÿ\" gives the cell \"ün\", \
             but a cell's name starts and ends with a-z or 0-9; {how}"
        )
    );
}
