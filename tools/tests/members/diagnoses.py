"""Makes each fault on real servers, and checks that `zk doctor` names it, and nothing else.

With BLESS=1, the servers' replies are saved in tools/tests/data/surveys, where the tests of zkcells-ops replay it.
"""

import json
import os
import shutil
import time

from servers import ALL_WORDS, CLASS_PATH, DEBIAN, RECONFIG, REPOSITORY, SUPERUSER, Ensemble, relay_to, until
from support import Load, assert_prints, assert_row, client, doctor, evidence, found, main, offline, sized, test, unchecked, zk

LAST = 2**31 - 1


def expect(name, address, verdict, findings, *arguments):
    """Checks the verdict and all findings, each as a check and a member, and saves the survey as `name`."""
    report = doctor(address, "--survey", *arguments)
    expected = {"verdict": verdict, "findings": sorted(map(list, findings))}
    assert {"verdict": report["verdict"], "findings": found(report)} == expected, json.dumps(report, indent=1)
    if name and os.environ.get("BLESS"):
        version = "3.8.0" if CLASS_PATH == DEBIAN else "3.9.5"
        file = REPOSITORY / f"tools/tests/data/surveys/{version}/{name}.json"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps({**expected, "survey": report["survey"]}) + "\n")
    return report


@test
def default_settings_are_enough_and_what_they_hide_is_unchecked():
    ensemble = Ensemble(ids=(1, 130, 300), observers=(4,), has_client_ports=False).start()
    report = expect("defaults", ensemble.address, "healthy", [])
    assert [(it["id"], it["state"]) for it in report["members"]] == [(1, "ok"), (4, "ok"), (130, "ok"), (300, "ok")]
    assert {"disk-stalled", "logs-only-grow"} <= unchecked(report) and "trees-differ" not in unchecked(report)
    zk(ensemble.address, "doctor")
    zk(ensemble.address, "doctor", "--strict", code=3)
    expect("one-address-without-client-ports", ensemble.servers[0].address, "unknown", [])
    zk(ensemble.servers[0].address, "doctor", "--strict", "--compare", "--only", "trees-differ,two-leaders", code=3)
    expect("observer-not-asked", ",".join(it.address for it in ensemble.servers[:3]), "unknown", [])
    follower = ensemble.followers()[0]
    follower.kill()
    expect("down-without-client-ports", ensemble.address, "degraded", [("member-down", follower.id)])


@test
def members_that_are_down_or_frozen():
    ensemble = Ensemble(settings=ALL_WORDS).start()
    leader = ensemble.leader()
    one, other = ensemble.followers()
    expect("healthy", ensemble.address, "healthy", [])
    one.freeze()
    expect("frozen", ensemble.address, "degraded", [("member-slow", one.id)])
    one.kill()
    expect("down-and-not-listed", leader.address, "degraded", [("member-down", one.id)])
    assert_prints("degraded", ensemble.address, "cells", code=3)
    other.freeze()
    findings = [("member-down", one.id), ("member-slow", other.id), ("member-slow", leader.id)]
    expect("leader-without-followers", ensemble.address, "unknown", findings)
    until("the leader resigns", lambda: "not currently serving" in leader.ask("srvr"))
    zk(ensemble.address, "status", code=1)


@test
def a_slow_server_is_not_down():
    link = relay_to(Ensemble(ids=(1,)).start().servers[0].port)
    link.reply_pause = 1.2
    address = link.address
    assert "--probe-timeout" in expect(None, address, "unknown", [("member-slow", None)])["summary"]
    assert_prints(" slow ", address, "cells", code=3)
    zk(address, "status", "--probe-timeout", "20s")


@test
def a_throttled_server_is_neither_down_nor_stalled():
    # Each server admits one session an hour.
    throttle = ["-Dzookeeper.connection_throttle_tokens=1", "-Dzookeeper.connection_throttle_fill_time=3600000"]
    for ids in (1,), (1, 2, 3):
        ensemble = Ensemble(ids=ids, settings=ALL_WORDS, properties=throttle).start()
        clients = [client(server.address) for server in ensemble.servers]
        report = doctor(ensemble.address)
        assert report["verdict"] == "unknown" and {check for check, _ in found(report)} <= {"member-slow"}, report
        clients[0].create("/written")


@test
def an_election_leaves_no_finding():
    ensemble = Ensemble().start()
    leader = ensemble.leader()
    leader.kill()
    leader.start()
    expect("after-election", ensemble.until_all_serve().address, "healthy", [])


@test
def stalled_disks():
    ensemble = Ensemble(settings=ALL_WORDS).start()
    for name, server in ("leader", ensemble.leader()), ("follower", ensemble.followers()[0]):
        server.stall_disk()
        expect(f"stalled-{name}", ensemble.address, "failing", [("disk-stalled", server.id)])
        server.mend_disk()
        expect(None, ensemble.until_all_serve().address, "healthy", [])


@test
def a_lagging_follower_and_a_deposed_leader():
    ensemble = Ensemble(settings={"syncLimit": 60})
    slow, other, leader = ensemble.servers
    links = {server: relay_to(leader.quorum_port) for server in (slow, other)}
    for server, link in links.items():
        server.configure([it.line().replace(f":{leader.quorum_port}:", f":{link.port}:") for it in ensemble.servers])
    leader.start()
    until("it listens", lambda: leader.ask("srvr"))
    slow.start()
    until("it leads", leader.mode)
    other.start()
    Load(ensemble.until_all_serve().leader().address)
    links[slow].reply_pause = 5
    report = expect("lagging", ensemble.address, "degraded", [("member-lagging", slow.id)])
    assert report["members"][0]["lag"]["transactions"] > 0
    for link in links.values():
        link.abandon()
    until("another server leads", lambda: "leader" in (slow.mode(), other.mode()) and slow.mode() and other.mode())
    expect("two-leaders", ensemble.address, "failing", [("two-leaders", leader.id)])


@test
def servers_that_are_not_one_ensemble():
    one, other = Ensemble(ids=(1,)).start(), Ensemble(ids=(1,)).start()
    expect("two-standalone", f"{one.address},{other.address}", "failing", [("not-one-ensemble", None)])
    assert_prints("not one ensemble", f"{one.address},{other.address}", "cells", code=3)
    alias = relay_to(one.servers[0].port)
    expect("one-standalone-twice", f"{one.address},127.0.0.1:{alias.port}", "healthy", [])
    ensemble = Ensemble().start()
    findings = [("not-one-ensemble", None), ("stale-connect-string", None)]
    expect("ensemble-and-standalone", f"{ensemble.address},{one.address}", "failing", findings)


@test
def a_removed_member_and_an_even_number():
    ensemble = Ensemble(ids=(1, 2, 3, 4), settings=RECONFIG).start()
    expect("four-voters", ensemble.address, "healthy", [("even-voters", None)])
    removed = ensemble.followers()[0]
    kazoo = client(ensemble.leader().address)
    kazoo.add_auth("digest", SUPERUSER)
    kazoo.reconfig(joining=None, leaving=str(removed.id), new_members=None)
    assert removed.mode() == "follower"
    expect("removed", ensemble.address, "degraded", [("no-vote", removed.id), ("stale-connect-string", None)])
    removed.kill()
    report = expect("removed-and-stopped", ensemble.address, "healthy", [("stale-connect-string", None)])
    assert removed.address not in report["findings"][0]["advice"]


@test
def different_configurations_and_versions():
    ensemble = Ensemble()
    odd = ensemble.servers[0]
    odd.configure([*(it.line() for it in ensemble.servers), "server.9=127.0.0.1:1:2:observer;127.0.0.1:3"])
    odd.class_path = f"{REPOSITORY}/target/zookeeper-3.9.5/*" if CLASS_PATH == DEBIAN else DEBIAN
    for server in ensemble.servers[1:]:
        server.start()
    ensemble.leader()
    odd.start()
    findings = [("configs-differ", None), ("mixed-versions", None)]
    expect("configs-and-versions", ensemble.until_all_serve().address, "degraded", findings)


@test
def a_wrong_address_of_a_peer_keeps_the_leader_from_stopping():
    ensemble = Ensemble(settings=ALL_WORDS)
    odd, other, leader = ensemble.servers
    odd.configure([odd.line(), other.line().replace("=127.0.0.1", "=127.0.0.2"), leader.line()])
    for server in odd, leader:
        server.start()
    ensemble.leader()
    other.start()
    expect("addresses-differ", ensemble.until_all_serve().address, "healthy", [("addresses-differ", None)])
    assert_prints("may not elect", ensemble.address, "member", "can-stop", leader.id, code=5)
    zk(ensemble.address, "member", "can-stop", odd.id)


@test
def a_balancer_does_not_stand_in_for_a_member():
    ensemble = Ensemble(settings={"4lw.commands.whitelist": "mntr"}).start()
    balancer = relay_to(*(server.port for server in ensemble.servers))
    leader = ensemble.leader()
    for verdict, findings in ("healthy", []), ("failing", [("disk-stalled", leader.id)]):
        for _ in range(sized(3, 10)):
            report = expect(f"balancer-{verdict}", balancer.address, verdict, findings)
            assert_row(verdict, [member["address"] for member in report["members"]], ensemble.address.split(","))
        leader.stall_disk()


@test
def a_leader_that_serves_no_clients_is_not_called_unhealthy():
    ensemble = Ensemble(settings={"leaderServes": "no"})
    for server in ensemble.servers:
        server.start()
    until("the followers serve", lambda: len(ensemble.followers()) == 2)
    expect("leader-serves-no", ensemble.address, "unknown", [])


@test
def different_trees():
    for settings in ALL_WORDS, {}:
        ensemble = Ensemble(settings=settings)
        for server in ensemble.servers:
            server.seed({"/app": {}, "/app/a": {}, "/app/b": {"data": "old" if server.id == 1 else "new"}})
        # A member that joins late gets the leader's tree.
        for server in ensemble.servers[:2]:
            server.start()
        ensemble.leader()
        ensemble.servers[2].start()
        load = Load(ensemble.until_all_serve().address)
        until("there are digests", lambda: load.confirmed > 20)
        report = expect("trees-differ" if settings else None, ensemble.address, "failing", [("trees-differ", 1)])
        assert "/app/b has other data" in evidence(report, "trees-differ"), (settings, report)
        if settings:
            assert_prints("trees-differ", ensemble.address, "member", "can-stop", 3, code=5)
            zk(ensemble.address, "member", "can-stop", 1)
        load.stop()


@test
def a_leader_that_lists_the_members_of_a_restored_snapshot_does_not_mislead():
    source = Ensemble(ids=(1, 2, 7), settings={"snapCount": 20}).start()
    load = Load(source.address)
    until("there are snapshots", lambda: load.confirmed > 5)
    load.stop()
    time.sleep(1)
    for name, settings, findings in ("restored", {}, [("configs-differ", None)]), ("restored-with-conf", ALL_WORDS, []):
        ensemble = Ensemble(settings=settings)
        for server in ensemble.servers:
            shutil.copytree(source.leader().data / "version-2", server.data / "version-2")
        assert_prints("server.7", ensemble.start().leader().address, "cat", "/zookeeper/config")
        report = expect(name, ensemble.address, "healthy", findings)
        assert_row(name, [member["address"] for member in report["members"]], ensemble.address.split(","))


@test
def an_ephemeral_node_without_a_session():
    # A new leader drops such a node from its own tree, and a third member that joined late would get that tree.
    ensemble = Ensemble(ids=(1, 2), settings=ALL_WORDS)
    for server in ensemble.servers:
        server.seed({"/app": {}, "/app/ghost": {"owner": 0x77}})
    client(ensemble.start().address).create("/app/alive", ephemeral=True)
    for report in doctor(ensemble.address), offline(ensemble.followers()[0].data):
        assert evidence(report, "ephemeral-without-session") == "/app/ghost its session 0x77 no longer exists, but still owns 1 node", report


@test
def values_near_a_limit_have_the_time_left():
    ensemble = Ensemble(settings={"snapCount": 200})
    for server in ensemble.servers:
        server.seed({"/load": {"creates": LAST - 10**6}, "/load/last": {"version": LAST - 10**6}, "/full": {"creates": LAST}})
    Load(ensemble.start().address)
    report = expect(None, ensemble.address, "healthy", [("sequence-near-end", None)] * 2 + [("version-near-end", None)])
    summary = [(it["path"], it["severity"], bool(it["seconds_left"])) for it in report["findings"]]
    assert summary == [("/full", "failure", False), ("/load", "warning", True), ("/load/last", "warning", True)], summary
    (zxid,) = doctor(ensemble.address, "--only", "zxid-near-end", "--warn-at", "0.000001")["findings"]
    assert zxid["seconds_left"] > 0
    until("there are snapshots", lambda: len(list(ensemble.servers[0].data.glob("*/snapshot.*"))) > 4)
    assert "left at the present rate" in evidence(offline(ensemble.servers[0].data, "--max-snapshots", "3"), "logs-only-grow")


@test
def sizes_locks_and_quotas():
    for is_enforced in True, False:
        ensemble = Ensemble(ids=(1,), settings={"enforceQuota": str(is_enforced).lower()}).start()
        kazoo = client(ensemble.address)
        for number in range(200):
            kazoo.create(f"/many/{number:0100}", ephemeral=True, makepath=True)
        kazoo.create("/lock/_c_0b6e4a52-lock-", ephemeral=True, sequence=True, makepath=True)
        kazoo.create("/lock/0b6e4a52__lock__", ephemeral=True, sequence=True)
        kazoo.create("/quota/a", makepath=True)
        zk(ensemble.address, "quota", "set", "--nodes", 2, "/quota")
        before = zk(ensemble.address, "ls", "-lR", "/")
        checks = ["ephemerals-near-limit", "listing-near-limit", "mixed-lock-names", "quota-near-limit"]
        checks += [] if is_enforced else ["quota-not-enforced"]
        expect(None, ensemble.address, "healthy", [(check, None) for check in checks], "--warn-at", "1")
        assert_row(is_enforced, zk(ensemble.address, "ls", "-lR", "/"), before)


@test
def busy_clients():
    ensemble = Ensemble(ids=(1,), settings={**ALL_WORDS, "maxClientCnxns": 120}).start()
    clients = [client(ensemble.address) for _ in range(100)]
    for reply in [clients[0].exists_async(f"/{number}", watch=print) for number in range(10_000)]:
        reply.get(60)
    findings = [("busy-client", None)] * 2 + [("connections-near-limit", None)]
    report = expect("busy-clients", ensemble.address, "healthy", findings)
    assert hex(clients[0].client_id[0]) in evidence(report, "busy-client")


@test
def local_sessions_are_not_taken_for_another_ensemble():
    for upgrading in "true", "false":
        ensemble = Ensemble(settings={"localSessionsEnabled": "true", "localSessionsUpgradingEnabled": upgrading}).start()
        expect(f"local-sessions-upgrading-{upgrading}", ensemble.address, "healthy", [("local-sessions", None)])


@test
def the_admin_server_replaces_four_letter_words():
    ensemble = Ensemble(settings={**RECONFIG, "admin.enableServer": "true", "skipACL": "yes", "forceSync": "no"}).start()
    kazoo = client(ensemble.address)
    kazoo.create("/alive", ephemeral=True)
    # Servers list a digest after every 128th transaction.
    for _ in range(128):
        kazoo.set("/alive", b"")
    ports = ",".join(str(server.admin_port) for server in ensemble.servers)
    # The first request loads many classes.
    doctor(ensemble.address, "--admin-port", ports, "--probe-timeout", "20s")
    report = expect("admin-server", ensemble.address, "healthy", [("unsafe-setting", None)] * 2, "--admin-port", ports)
    assert unchecked(report) == {"logs-only-grow", "disk-full", "next-election"}, report["unchecked"]
    assert "superuser" not in json.dumps(report)


@test
def a_healthy_ensemble_under_load_has_no_finding():
    ensemble = Ensemble(settings=ALL_WORDS, observers=(4,)).start()
    loads = [Load(server.address) for server in ensemble.servers]
    start = time.monotonic()
    checks = sized(5, 100)
    for number in range(checks):
        expect(None, ensemble.address, "healthy", [], *["--compare"] * (number % 5 == 0))
    print(f"{checks} checks at {sum(load.confirmed for load in loads) * 21 / (time.monotonic() - start):.0f} writes a second")


if __name__ == "__main__":
    main()
