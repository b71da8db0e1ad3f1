"""Restarts and replaces the members of real ensembles with `zk member`, while clients write and hold locks."""

import json
import subprocess
import threading
import time

from servers import ALL_WORDS, RECONFIG, WORK, Ensemble, free_port, until
from support import SYNC_LIMIT, Load, background, client, command, main, restarter, superuser, test, zk


def configuration(address, **settings):
    file = WORK / f"cells-{free_port()}.json"
    file.write_text(json.dumps({"nyc": {"addrs": address, "root": "/", **settings}}))
    return ["zk", "--config", str(file), "--local-cell", "nyc"]


def hold_lock(prefix, path):
    holder = background(*prefix, "lock", path, "--", "sh", "-c", "echo held; exec sleep 900")
    assert holder.stdout.readline() == "held\n"
    return holder


@test
def a_rolling_restart_loses_no_session_and_causes_one_election():
    for settings in {}, ALL_WORDS:
        ensemble = Ensemble(settings=settings, observers=(4,)).start()
        load = Load(ensemble.address)
        holders = [hold_lock(command(ensemble.address), f"/lock{number}") for number in range(3)]
        leader, epoch = ensemble.leader(), ensemble.epoch()
        restart, restarted = restarter(ensemble)
        assert "--yes" in zk(ensemble.address, "member", "restart", "--", *restart, code=1) and not restarted
        output = zk(ensemble.address, "member", "restart", "--yes", SYNC_LIMIT, "--", *restart)
        assert ("unchecked: disk-stalled" in output) == (not settings)
        assert sorted(restarted) == [1, 2, 3, 4] and restarted[-1] == leader.id, restarted
        assert ensemble.epoch() == epoch + 1
        load.check()
        assert load.kazoo.client_id[0] == load.session and all(holder.poll() is None for holder in holders)
        for holder in holders:
            holder.terminate()
            holder.wait()
        load.kazoo.stop()
        for server in ensemble.servers:
            server.kill()


@test
def a_restart_stops_at_the_first_problem():
    ensemble = Ensemble(settings=ALL_WORDS).start()
    first = ensemble.followers()[0].id
    for restart, code, text in ("false", 1, "stays reserved"), ("true", 5, "it will not be stopped"):
        assert text in zk(ensemble.address, "--timeout", "2s", "member", "restart", "--yes", "--", restart, code=code)
        assert "reservation" in zk(ensemble.address, "status")
        zk(ensemble.address, "member", "restart", "--dry-run", "--", restart, code=5)
        assert "no longer reserved" in zk(ensemble.address, "member", "release", first)


@test
def the_old_process_does_not_clear_a_reservation_when_it_rejoins():
    ensemble = Ensemble(settings=ALL_WORDS).start()
    member = ensemble.followers()[0]
    for is_frozen_before in False, True:
        if is_frozen_before:
            member.freeze()
        zk(ensemble.address, "member", "can-stop", member.id)
        member.freeze()
        time.sleep(7)
        member.thaw()
        ensemble.until_all_serve()
        assert "cannot determine" in zk(ensemble.address, "--timeout", "5s", "member", "wait", member.id, code=5)
        member.kill()
        member.start()
        zk(ensemble.address, "--timeout", "30s", "member", "wait", member.id)


@test
def the_gate_refuses_a_second_member():
    ensemble = Ensemble(ids=(1, 2, 3, 4, 5), settings=ALL_WORDS).start()
    one, other, third, _ = ensemble.followers()
    one.kill()
    assert f"member {one.id}" in zk(ensemble.address, "member", "can-stop", other.id, code=5)
    zk(ensemble.address, "member", "can-stop", other.id, "--allow-degraded")
    other.kill()
    zk(ensemble.address, "member", "release", other.id)
    assert "only 2 would be certain to remain" in zk(ensemble.address, "member", "can-stop", third.id, "--allow-degraded", code=5)
    zk(ensemble.address, "member", "can-stop", one.id)
    zk(ensemble.address, "--timeout", "1s", "member", "wait", one.id, code=5)
    one.start()
    zk(ensemble.address, "member", "wait", one.id)


@test
def a_member_that_fails_while_another_is_being_held_closes_the_gate():
    ensemble = Ensemble()
    ensemble.servers[0].settings |= ALL_WORDS
    ensemble.servers[0].configure([server.line() for server in ensemble.servers])
    for server in ensemble.servers[1:]:
        server.start()
    leader = ensemble.leader()
    ensemble.servers[0].start()
    threading.Timer(3, ensemble.until_all_serve().servers[0].kill).start()
    assert "member 1" in zk(ensemble.address, "member", "can-stop", leader.id, SYNC_LIMIT, code=5)


@test
def two_operators_are_never_both_approved():
    ensemble = Ensemble(ids=(129, 130, 131), settings=ALL_WORDS).start()
    for _ in range(10):
        # Cells with different chroots share the members.
        asks = [(number, command(f"{ensemble.address}/{chroot}", "member", "can-stop", number)) for number in (129, 130) for chroot in "ab"]
        running = [(number, subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)) for number, words in asks]
        codes = [(process.wait(), number) for number, process in running]
        assert sorted(code for code, _ in codes) == [0, 5, 5, 5], codes
        zk(ensemble.address, "member", "release", min(codes)[1])
    for holder, code in ("ann", 0), ("ann", 0), ("bob", 5):
        zk(ensemble.address, "member", "can-stop", 129, "--holder", holder, code=code)


@test
def a_stalled_disk_closes_the_gate():
    for settings in {}, ALL_WORDS:
        ensemble = Ensemble(settings=settings).start()
        one, other = ensemble.followers()
        for stalled in [one, ensemble.leader()] if settings else [one]:
            stalled.stall_disk()
            assert f"member {stalled.id}" in zk(ensemble.address, "member", "can-stop", other.id, SYNC_LIMIT, code=5)
            stalled.mend_disk()
            zk(ensemble.address, "member", "wait", stalled.id, SYNC_LIMIT)
        zk(ensemble.address, "member", "can-stop", other.id, SYNC_LIMIT, "--strict", code=0 if settings else 1)


@test
def clients_outlive_the_replacement_of_all_members():
    ensemble = Ensemble(settings={**RECONFIG, **ALL_WORDS}).start()
    following = configuration(ensemble.address, follow_members=True)
    holders = [hold_lock(following, f"/zk/nyc/lock{number}") for number in range(3)]
    control = hold_lock(configuration(ensemble.address), "/zk/nyc/control")
    port = free_port()
    background(*following, "gateway", "--port", "0", "--port", f"nyc={port}").stdout.readline()
    load = Load(f"127.0.0.1:{port}")
    epoch = ensemble.epoch()
    for number, old in enumerate([*ensemble.followers(), ensemble.leader()], start=4):
        new = ensemble.newcomer(number)
        replace = ensemble.address, superuser(), "member", "replace", old.id, new.line()
        # During writes, a new server of ZooKeeper 3.8.0 can need several attempts to sync (ZOOKEEPER-4394). Each is an
        # election, and after the fourth election `zk` refuses for a minute.
        unsettled = f"frequent-elections: server {number} "
        until("the new server has settled", lambda: unsettled not in zk(*replace, "--dry-run", code=None), seconds=120)
        zk(*replace, "--yes")
        old.kill()
        ensemble.servers = [new if server is old else server for server in ensemble.servers]
    assert "healthy" in zk(ensemble.address, "status") and ensemble.epoch() == epoch + 1
    assert "reservation" not in zk(ensemble.address, "doctor", code=None)
    assert control.wait(60) == 4
    time.sleep(12)
    load.check(client(ensemble.address))
    assert load.kazoo.client_id[0] == load.session and all(holder.poll() is None for holder in holders)


@test
def risky_changes_are_refused():
    ensemble = Ensemble(settings={**RECONFIG, **ALL_WORDS}).start()
    one, other = ensemble.followers()
    new = ensemble.newcomer(4)
    stranger = Ensemble(ids=(4, 5), settings=RECONFIG).start().servers[0]
    config = lambda: zk(ensemble.leader().address, "cat", "/zookeeper/config")
    before = config()
    change = lambda *words, code: zk(ensemble.address, superuser(), "member", *words, "--yes", code=code)
    assert "start it first" in change("add", f"9=127.0.0.1:1:2;127.0.0.1:{free_port()}", code=5)
    assert "start it first" in change("add", new.line().replace("server.4", "7"), code=5)
    assert "is taken" in change("add", new.line().replace("server.4", "1"), code=1)
    assert "twice" in change("add", one.line().replace(f"server.{one.id}", "7"), code=1)
    assert "twice" in change("add", new.line().replace(f"127.0.0.1:{new.quorum_port}", f"localhost:{one.quorum_port}"), code=1)
    assert "not-one-ensemble" in change("add", stranger.line(), code=5)
    assert "not a member" in change("remove", 8, code=1)
    assert "cannot tolerate a failure" in change("remove", one.id, code=5)
    assert "permission denied" in zk(ensemble.address, "member", "add", new.line(), "--dry-run", code=1)
    zk(ensemble.address, "member", "can-stop", one.id)
    assert "reserved" in change("add", new.line(), code=5)
    one.kill()
    assert f"member {one.id}" in change("replace", other.id, new.line(), code=5)
    assert config() == before
    change("replace", one.id, new.line(), code=0)
    assert "3 of 3" in zk(other.address, "status")
    zk(other.address, "member", "can-stop", 4)


@test
def without_reconfiguration_the_setting_is_named():
    ensemble = Ensemble().start()
    assert "reconfigEnabled=true" in zk(ensemble.address, "member", "remove", 1, "--yes", code=1)


if __name__ == "__main__":
    main()
