"""Healthy ensembles as public charts and roles set them up. Each must get the right verdict, and a rolling restart.

To add one, write a function that changes a stopped ensemble and returns the options of `zk`, and add a row.
"""

from servers import ALL_WORDS, RECONFIG, WORK, Ensemble, free_port, key_stores
from support import client, doctor, found, hide_names, main, restarter, test, tls_options, unchecked, zk


def three_port_forwards(ensemble):
    hide_names(ensemble).start()
    return [ensemble.address]


def prometheus_provider(ensemble):
    for server in ensemble.servers:
        server.settings["metricsProvider.className"] = "PrometheusFormat"
    ensemble.configure().start()
    leader = ensemble.leader()
    assert "zk_synced_followers\t2.0" in leader.ask("mntr")
    leader.stall_disk()
    assert found(doctor(ensemble.address)) == [["disk-stalled", leader.id]]
    leader.mend_disk()
    return [ensemble.address]


def digests_off_on_one_member(ensemble):
    ensemble.servers[0].properties.append("-Dzookeeper.digest.enabled=false")
    kazoo = client(ensemble.start().address)
    for reply in [kazoo.create_async(f"/{number}") for number in range(300)]:
        reply.get(30)
    assert "unchecked: trees-differ" in zk(ensemble.address, "status")
    return [ensemble.address]


def only_tls(ensemble):
    for server in ensemble.servers:
        server.use_tls()
    ensemble.configure(lambda server: server.line(has_client_port=False)).start()
    # A client that is not let in knows nothing about the ensemble.
    assert "unknown: " in zk(ensemble.address, "--tls-ca", WORK / "ca.pem", "status", code=3)
    assert "unknown: " in zk(ensemble.address, "--tls", "status", code=3)
    assert "unknown: " in zk(ensemble.address, "status", code=3)
    return [ensemble.address, *tls_options()]


def admin_server_with_https(ensemble):
    for server in ensemble.servers:
        server.settings |= {"admin.enableServer": "true", "admin.forceHttps": "true", **key_stores("ssl.quorum")}
    ports = ",".join(str(server.admin_port) for server in ensemble.configure().start().servers)
    options = ["--admin-port", ports, "--probe-timeout", "20s"]
    assert "--admin-ca" in zk(ensemble.address, "doctor", *options, code=3)
    return [ensemble.address, *options, "--admin-ca", WORK / "ca.pem"]


def strimzi(ensemble):
    """Clients use TLS at each pod's name. The server lines have a plain port on each pod's loopback interface."""
    port = free_port()
    line = lambda server: f"{server.line(has_client_port=False)};127.0.0.1:12181"
    for server in ensemble.servers:
        server.ip = server.host = f"127.0.0.{server.id + 1}"
        server.port = port
        server.use_tls()
    ensemble.configure(line).start()
    return [ensemble.servers[0].address, *tls_options()]


# The set-up, the settings of its servers, and which of `WATCHED` stay unchecked.
WATCHED = {"member-down", "disk-stalled", "trees-differ"}
DEPLOYMENTS = [
    (three_port_forwards, ALL_WORDS, set()),
    (prometheus_provider, ALL_WORDS, set()),
    (digests_off_on_one_member, ALL_WORDS, set()),
    (only_tls, ALL_WORDS, set()),
    (admin_server_with_https, {}, set()),
    (strimzi, {**RECONFIG, **ALL_WORDS}, set()),
]


def check(set_up, settings, gaps):
    ensemble = Ensemble(settings=settings)
    address, *options = set_up(ensemble)
    # Servers list a digest after every 128th transaction, and each check commits a few.
    for _ in range(50):
        if "no digest yet" not in zk(address, "status", *options):
            break
    report = doctor(address, *options)
    assert (report["verdict"], found(report), unchecked(report) & WATCHED) == ("healthy", [], gaps), report
    restart, restarted = restarter(ensemble)
    output = zk(address, "--timeout", "90s", "member", "restart", "--yes", *options, "--", *restart, "{host}")
    assert sorted(restarted) == [1, 2, 3] and "next-election" in output, output
    assert all(f" {server.host}\n" in output for server in ensemble.servers), output


for row in DEPLOYMENTS:
    test(lambda row=row: check(*row)).__name__ = row[0].__name__

if __name__ == "__main__":
    main()
