"""Restarts the members of real ensembles with `zk member`, and replaces them with `reconfig`, while clients write and hold locks."""

import json
import signal
import subprocess
import time
from pathlib import Path

from servers import ALL_WORDS, MNTR, RECONFIG, WORK, Ensemble, free_port, until
from support import Load, assert_prints, assert_row, background, client, command, main, replace_member, restarter, sized, test, zk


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
    for settings in sized([MNTR], [MNTR, ALL_WORDS]):
        ensemble = Ensemble(settings=settings, observers=(4,)).start()
        load = Load(ensemble.address)
        holders = [hold_lock(command(ensemble.address), f"/lock{number}") for number in range(3)]
        leader, epoch = ensemble.leader(), ensemble.epoch()
        restart, restarted = restarter(ensemble)
        assert "--yes" in zk(ensemble.address, "member", "restart", "--", *restart, code=1) and not restarted
        output = zk(ensemble.address, "member", "restart", "--yes", "--", *restart)
        assert not any(alarm in output for alarm in ("disk-stalled", "trees-differ", "start it again")), output
        assert sorted(restarted) == [1, 2, 3, 4] and restarted[-1] == leader.id, restarted
        assert_row(settings, ensemble.epoch(), epoch + 1)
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
        assert_prints(text, ensemble.address, "--timeout", "2s", "member", "restart", "--yes", "--", restart, code=code)
        assert_prints("reservation", ensemble.address, "status")
        zk(ensemble.address, "member", "restart", "--dry-run", "--", restart, code=5)
        assert_prints("no longer reserved", ensemble.address, "member", "release", first)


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
        assert_prints("cannot determine", ensemble.address, "--timeout", "5s", "member", "wait", member.id, code=5)
        member.kill()
        member.start()
        zk(ensemble.address, "--timeout", "30s", "member", "wait", member.id)


@test
def the_gate_refuses_a_second_member():
    ensemble = Ensemble(ids=(1, 2, 3, 4, 5), settings=ALL_WORDS).start()
    one, other, third, _ = ensemble.followers()
    one.kill()
    assert_prints(f"member {one.id}", ensemble.address, "member", "can-stop", other.id, code=5)
    assert_prints("a majority is caught up, but not all trees were compared", ensemble.address, "member", "can-stop", other.id, "--allow-degraded")
    other.kill()
    zk(ensemble.address, "member", "release", other.id)
    assert_prints("only 2 would be certain to remain", ensemble.address, "member", "can-stop", third.id, "--allow-degraded", code=5)
    assert_prints("its tree was not compared", ensemble.address, "member", "can-stop", one.id)
    zk(ensemble.address, "--timeout", "1s", "member", "wait", one.id, code=5)
    one.start()
    zk(ensemble.address, "member", "wait", one.id)


@test
def gates_refuse_without_mntr_until_the_first_restart_of_the_guide():
    ensemble = Ensemble().start()
    load = Load(ensemble.address)
    for words in ["can-stop", 1], ["wait", 1], ["restart", "--yes", "--", "false"]:
        assert_prints("4lw.commands.whitelist", ensemble.address, "member", *words, code=1)
    assert_prints("was not reserved", ensemble.address, "member", "release", ensemble.servers[0].address)
    for server in ensemble.servers:
        server.settings["4lw.commands.whitelist"] = "srvr,mntr,conf,cons,hash,dump,wchc"
    order = [*ensemble.configure().followers(), ensemble.leader()]
    for server in order:
        assert_prints("healthy: 3 of 3 voters ok, 1 to spare", ensemble.address, "doctor", "--compare", code=None)
        server.restart()
        until("all members work", lambda: ": healthy: " in zk(ensemble.address, "status", code=None))
        if server is not order[-1]:
            assert_prints("4lw.commands.whitelist", ensemble.address, "member", "can-stop", server.id, code=5)
    zk(ensemble.address, "--timeout", "90s", "member", "can-stop", order[0].id)
    load.check()
    assert load.kazoo.client_id[0] == load.session


@test
def two_operators_are_never_both_approved():
    ensemble = Ensemble(ids=(129, 130, 131), settings=ALL_WORDS).start()
    for _ in range(sized(3, 10)):
        # Cells with different chroots share the members.
        asks = [(number, command(f"{ensemble.address}/{chroot}", "member", "can-stop", number)) for number in (129, 130) for chroot in "ab"]
        running = [(number, subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)) for number, words in asks]
        codes = [(process.wait(), number) for number, process in running]
        assert sorted(code for code, _ in codes) == [0, 5, 5, 5], codes
        zk(ensemble.address, "member", "release", min(codes)[1])
    # Two runs of one playbook ask for the same member.
    for code in 0, 5:
        zk(ensemble.address, "member", "can-stop", 129, code=code)


@test
def a_stalled_disk_closes_the_gate():
    ensemble = Ensemble(settings=ALL_WORDS).start()
    one, other = ensemble.followers()
    for stalled in one, ensemble.leader():
        stalled.stall_disk()
        assert_prints(f"member {stalled.id}", ensemble.address, "member", "can-stop", other.id, code=5)
        stalled.mend_disk()
        zk(ensemble.address, "member", "wait", stalled.id)
    assert_prints("the others are in sync now", ensemble.address, "member", "can-stop", other.id, "--strict")


@test
def clients_outlive_the_replacement_of_all_members():
    ensemble = Ensemble(settings={**RECONFIG, **ALL_WORDS}).start()
    following = configuration(ensemble.address, follow_members=True)
    holders = [hold_lock(following, f"/zk/nyc/lock{number}") for number in range(3)]
    control = hold_lock(configuration(ensemble.address), "/zk/nyc/control")
    port = free_port()
    gateway = background(*following, "gateway", "--port", "0", "--port", f"nyc={port}")
    gateway.stdout.readline()
    load = Load(f"127.0.0.1:{port}")
    epoch = ensemble.epoch()
    for number, old in enumerate([*ensemble.followers(), ensemble.leader()], start=4):
        replace_member(ensemble, old, number)
    assert ensemble.epoch() == epoch + 1
    assert control.wait(60) == 4
    # A reload must keep the members, because no listed host is left.
    file = Path(following[2])
    file.write_text(file.read_text().replace('"root"', '"session_timeout": "25s", "root"'))
    gateway.send_signal(signal.SIGHUP)
    time.sleep(12)
    client(f"127.0.0.1:{port}").create("/after-reload", ephemeral=True)
    load.check(client(ensemble.address))
    assert load.kazoo.client_id[0] == load.session and all(holder.poll() is None for holder in holders)


if __name__ == "__main__":
    main()
