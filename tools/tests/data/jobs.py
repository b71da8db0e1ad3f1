"""Tables of how `zk` runs commands, with `flock` as the reference. Usage: jobs.py ZK TABLE"""

import contextlib
import ctypes
import os
import re
import select
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PATIENCE = float(os.environ.get("PATIENCE", 60))
FLOCK = "flock lockfile sh job"
LOCK = "zk lock /zk/m/l -- sh job"
WORKER = "zk queue work --kazoo --count 1 /zk/m/q -- sh job"
HOLDERS = [LOCK, "zk elect /zk/m/l -- sh job", WORKER]
SERVICE = "zk dns register /zk/m/n 10.0.0.1 -- sh job"
FORWARDERS = [*HOLDERS, "zk watch /zk/m/a -- sh job", SERVICE]
CHECK = "zk set /zk/m/a y --yes --no-undo --check 'sh job'"
SLEEPER = 'echo "up $$ $PPID."; exec sleep 1000'


def status(pid, field):
    return re.search(rf"{field}:\s*(\S+)", Path(f"/proc/{pid}/status").read_text(errors="replace"))[1]


class Script:
    """A line of Bash on its own terminal, in a directory with the shell scripts `job` and `work`."""

    def __init__(self, line, job, work=SLEEPER):
        self.temporary = tempfile.TemporaryDirectory()
        self.dir = Path(self.temporary.name)
        tree = '{"/zk/m/a": "x", "/zk/m/q/entries/entry-100-0000000000": "x", "/zk/m/q/taken": ""}'
        for name, text in {"job": job, "work": work, "cells.json": '{"m": "memory:tree.json"}', "tree.json": tree}.items():
            (self.dir / name).write_text(text)
        (self.dir / "zk").symlink_to(Path(sys.argv[1]).resolve())
        variables = {"ZK_CLIENT_CONFIG": "cells.json", "ZK_CLIENT_LOCAL_CELL": "m", "ZK_JOURNAL": "off", "TERM": "dumb"}
        variables |= {"PATH": f"{self.dir}:{os.environ['PATH']}", "PYTHON": sys.executable, "ROW": str(self.dir)}
        self.terminal, other = os.openpty()
        command = ["env", "--default-signal", "setsid", "--ctty", "bash", "-c", line]
        self.shell = subprocess.Popen(command, cwd=self.dir, env=variables, stdin=other, stdout=other, stderr=other)
        self.other = other
        self.shown = ""

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for pid in self.processes():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.shell.wait()
        os.close(self.terminal)
        os.close(self.other)
        self.temporary.cleanup()

    def processes(self):
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if f"ROW={self.dir}\0".encode() in (process / "environ").read_bytes():
                    found.append(int(process.name))
        return found

    def until(self, what, condition):
        deadline = time.monotonic() + PATIENCE
        while not (result := condition()):
            assert time.monotonic() < deadline, f"waited in vain for {what}: {self.shown!r}"
            if select.select([self.terminal], [], [], 0.02)[0]:
                self.shown += os.read(self.terminal, 4096).decode(errors="replace")
        return result

    def expect(self, pattern):
        return self.until(pattern, lambda: re.search(pattern, self.shown))

    def up(self):
        """Returns the ids of the process that has reported, and of its parent."""
        return [int(pid) for pid in self.expect(r"up (\d+) (\d+)\.").groups()]

    def type(self, keys):
        os.write(self.terminal, keys.encode())

    def exits_with(self, code):
        self.until("the exit", lambda: self.shell.poll() is not None)
        assert self.shell.returncode == code, f"expected exit code {code}, found {self.shell.returncode}: {self.shown!r}"


def the_next_holder_finds_the_work_done(runner, job):
    # The pause only gives a wrong runner time to exit.
    with Script(f"{runner} && flock lockfile test -e finished", job, "sleep 1; : >finished") as script:
        script.exits_with(0)


def a_daemon_is_left(runner):
    with Script(runner, "setsid sh work & until [ -e seen ]; do sleep 0.02; done") as script:
        daemon, _ = script.up()
        (script.dir / "seen").touch()
        script.exits_with(0)
        script.until("the daemon", lambda: daemon in script.processes())


def a_refusal_is_explained(line, advice):
    with Script(f"chmod +x job; {line}", "echo job-has-run") as script:
        assert script.expect(f"{advice}|job-has-run")[0] == advice, f"expected {advice!r}, found {script.shown!r}"


def wrappers():
    for runner in FORWARDERS:
        yield a_refusal_is_explained, runner.replace("sh job", "./job"), "#!/bin/sh"
    for job in [
        "exec sh work",
        "exec timeout 1000 sh work",
        "exec setsid --fork sh work",
        "nohup sh work >/dev/null 2>&1 &",
        "exec bash -c 'echo | tee >(cat; sh work)'",
    ]:
        for runner in [FLOCK, *HOLDERS]:
            yield the_next_holder_finds_the_work_done, runner, job
    for runner in [CHECK, *(it.replace(" -- ", " --leave-daemons -- ") for it in HOLDERS)]:
        yield a_daemon_is_left, runner


def a_job_can_prompt(line):
    with Script(line, "echo name?; read name </dev/tty; echo hello $name") as script:
        script.expect("name")
        script.type("you\n")
        script.expect("hello you")
        script.exits_with(0)


def ctrl_c_stops_the_script(runner, job, prompt="up "):
    with Script(f"{runner}; exit 9", job) as script:
        script.expect(prompt)
        script.type("\x03")
        script.exits_with(-signal.SIGINT)
        script.until("the end of the job", lambda: not script.processes())


def ctrl_c_arrives_once_and_may_be_survived():
    # USR1 takes the same way as a forwarded INT, so it arrives later.
    work = """if True:
        from signal import *
        pthread_sigmask(SIG_BLOCK, [SIGINT, SIGUSR1])
        print("ready", flush=True)
        while True:
            print("got", sigwait([SIGINT, SIGUSR1]).name, flush=True)"""
    with Script("exec zk lock --kill-after 0s /zk/m/l -- sh job", 'exec "$PYTHON" work', work) as script:
        script.expect("ready")
        script.type("\x03")
        script.expect("SIGINT")
        script.shell.send_signal(signal.SIGUSR1)
        script.expect("SIGUSR1")
        assert script.shown.count("SIGINT") == 1, f"expected one SIGINT, found {script.shown!r}"


def terminals():
    for runner in [FLOCK, *HOLDERS]:
        for line in ["{}", "{} | cat", "echo | {}"]:
            yield a_job_can_prompt, line.format(runner)
    # Unlike a shell, `cat` cannot lose a signal between its output and its wait.
    waiter = "echo 'up ' >text; mkfifo never; {} cat text never"
    for runner in [FLOCK, *FORWARDERS, CHECK]:
        yield ctrl_c_stops_the_script, runner, waiter.format("exec")
        yield ctrl_c_stops_the_script, runner, waiter.format("trap 'exit 0' INT;")
    # These jobs would survive under `flock`.
    yield ctrl_c_stops_the_script, LOCK, waiter.format("exec setsid")
    yield ctrl_c_stops_the_script, LOCK, "sh work & wait"
    yield ctrl_c_stops_the_script, "zk watch /zk/m/a", "", "live"
    yield ctrl_c_stops_the_script, "zk elock /zk/m/e", "", "locked"
    yield (ctrl_c_arrives_once_and_may_be_survived,)


def term_ends_all_processes(runner, job):
    with Script(f"exec {runner}", job) as script:
        script.up()
        script.shell.terminate()
        script.exits_with(143)
        if runner in [CHECK, SERVICE]:
            script.until("the end of the job", lambda: not script.processes())
        assert not script.processes(), "a process has survived"


def stopped_background_work_has_not_succeeded(kill):
    job = "(while kill -0 $$; do sleep 0.02; done; exec sh work) &"
    with Script(f"exec {LOCK}", job) as script:
        script.up()
        kill(script.shell.pid, signal.SIGTERM)
        script.exits_with(143)


def background_work_that_exits_with_0_on_term_has_not_succeeded(job):
    # The work sends the signal itself, so that no time passes.
    work = """trap 'exit 0' TERM; while kill -0 $1; do sleep 0.01; done
        kill -TERM $2; while :; do sleep 0.01; done"""
    with Script(f"export HOLDER=$$; exec {LOCK}", job, work) as script:
        script.exits_with(143)


def background_work_that_gets_term_before_zk_has_not_succeeded():
    job = """trap 'exit 0' TERM; work=$(sleep 1000 >/dev/null & echo $!)
        while kill -TERM $work; do sleep 0.01; done
        kill -TERM $HOLDER; while :; do sleep 0.01; done"""
    with Script(f"export HOLDER=$$; exec {LOCK}", job) as script:
        script.exits_with(143)


def a_command_that_handles_term_can_wait_for_its_worker(runner):
    work = 'echo "up $$ $PPID."; until [ -e stop ]; do sleep 0.01; done; echo finished'
    with Script(f"exec {runner}", "trap ': >stop; wait; exit 0' TERM; sh work & wait", work) as script:
        script.up()
        script.shell.terminate()
        script.expect("finished")
        if runner == LOCK:
            script.exits_with(0)


def an_item_is_given_back_after_a_signal(job, send, sent, attempts, wrapper=""):
    serve = """zk test-server --port 0 -- sh -c 'echo $ZK_SERVER >address; exec sleep 1000' &
        until [ -s address ]; do sleep 0.02; done; export ZK_SERVER=$(cat address)"""
    worker = f"setsid --wait sh -c 'echo worker $$.; export WORKER=$$; exec {wrapper} zk queue work --kill-after 1000s /q -- bash job'"
    line = f"{serve}; zk queue put /q x; {worker}; zk queue ls /q >items && echo left $(grep -c . items): $(cat items)."
    with Script(line, job) as script:
        script.up()
        send(int(script.expect(r"worker (\d+)\.")[1]), sent)
        found = script.expect(r"left (\d+):(.*)\.")
        assert found[1] == "1", f"expected 1 item: {script.shown!r}"
        assert "given back" in script.shown, f"expected a message: {script.shown!r}"
        assert attempts in (None, int(found[2].split()[2])), f"expected {attempts} attempts: {script.shown!r}"


def with_late_handler(pid, sent):
    """Sends a signal, lets the job end, and only then lets the handler run, as a busy machine may.

    The signal goes to the main thread, which stops for its tracer while the other threads continue.
    """
    PTRACE_CONT, PTRACE_DETACH, PTRACE_SEIZE = 7, 17, 0x4206
    ptrace = ctypes.CDLL(None, use_errno=True).ptrace
    ptrace.argtypes = [ctypes.c_long] * 4
    assert ptrace(PTRACE_SEIZE, pid, 0, 0) == 0, f"ptrace: {os.strerror(ctypes.get_errno())}"
    ctypes.CDLL(None).tgkill(pid, pid, sent)
    while (received := os.WSTOPSIG(os.waitpid(pid, 0)[1])) != sent:
        ptrace(PTRACE_CONT, pid, 0, received)
    Path(f"/proc/{pid}/cwd/signalled").touch()
    # The pause only gives a wrong worker time to remove the item.
    time.sleep(1)
    ptrace(PTRACE_DETACH, pid, 0, sent)


def usr1_reaches_the_command(runner):
    with Script(f"exec {runner}", "trap 'echo rotated' USR1; echo ready; while :; do sleep 0.02; done") as script:
        script.expect("ready")
        script.shell.send_signal(signal.SIGUSR1)
        script.expect("rotated")


def a_service_ends_with_its_command(sent):
    # The worker would report HUP before it reports the file.
    work = """trap 'echo hangup' HUP; trap '' TERM; echo "up $$ $PPID."
        until [ -e exited ]; do sleep 0.02; done; echo survived"""
    with Script(f"exec {SERVICE}", "trap 'exit 7' HUP TERM; setsid sh work & wait", work) as script:
        script.up()
        script.shell.send_signal(sent)
        script.exits_with(7)
        (script.dir / "exited").touch()
        script.expect("survived")
        assert "hangup" not in script.shown, f"expected no hangup, found {script.shown!r}"


def kill_ends_all_processes(victim):
    with Script(f"exec {LOCK}", "setsid --fork sleep 1000; exec setsid sh work") as script:
        _, supervisor = script.up()
        zk = script.shell.pid
        script.until("the supervisor's own group", lambda: os.getpgid(supervisor) != zk)
        os.kill({"zk": zk, "group": -zk, "supervisor": supervisor}[victim], signal.SIGKILL)
        script.until("the end of the job", lambda: not script.processes())


def ignored_signals_stay_ignored(runner, names):
    with Script(f"trap '' {names}; exec {runner}", SLEEPER) as script:
        job, _ = script.up()
        expected = {signal.Signals[f"SIG{name}"] for name in names.split()}
        for pid, own in [(job, set()), (script.shell.pid, {signal.SIGPIPE})]:
            mask = int(status(pid, "SigIgn"), 16)
            ignored = {number for number in range(1, 32) if mask >> (number - 1) & 1}
            assert ignored - own == expected, f"process {pid}: expected {expected}, found {ignored - own}"


def signals():
    for runner in [FLOCK, *FORWARDERS, CHECK]:
        for names in ["HUP", "INT QUIT", "HUP INT QUIT TERM USR1 USR2"]:
            yield ignored_signals_stay_ignored, runner, names
    for runner in [*FORWARDERS, CHECK, LOCK.replace(" -- ", " --leave-daemons -- ")]:
        for job in ["timeout 1000 sh work; echo next", "setsid --fork sleep 1000; exec sh work"]:
            yield term_ends_all_processes, runner, job
    for kill in [os.kill, os.killpg]:
        yield stopped_background_work_has_not_succeeded, kill
    for job in [
        "sh work $$ $HOLDER &",
        "sh work $$ 0 &",
        "trap 'exit 0' TERM; sh -c 'sh work $$ $HOLDER &'; while :; do sleep 0.01; done",
    ]:
        yield background_work_that_exits_with_0_on_term_has_not_succeeded, job
    yield (background_work_that_gets_term_before_zk_has_not_succeeded,)
    for runner in [FLOCK.replace("flock", "flock --no-fork"), *FORWARDERS]:
        yield a_command_that_handles_term_can_wait_for_its_worker, runner
    yield term_ends_all_processes, LOCK, "trap 'exit 0' TERM; sh work & wait"
    check = an_item_is_given_back_after_a_signal
    for job in ["trap 'exit 0' HUP TERM; sh work", "trap 'wait; exit 0' HUP TERM; sh work & wait"]:
        for send, sent in [(os.killpg, signal.SIGTERM), (os.killpg, signal.SIGHUP), (os.kill, signal.SIGHUP)]:
            yield check, job, send, sent, None
    for code in [0, 75, 1]:
        yield check, f"trap 'exit {code}' TERM; echo up 0 0.; while :; do sleep 0.02; done", os.kill, signal.SIGTERM, 0
    # These jobs signal the worker themselves, just before they end.
    for name in ["HUP", "INT", "TERM"]:
        yield check, f"trap '' {name}; echo up 0 0.; kill -{name} $WORKER", lambda *_: None, name, None
    for sent in [signal.SIGHUP, signal.SIGINT, signal.SIGTERM]:
        yield check, "trap '' HUP INT TERM; echo up 0 0.; until [ -e signalled ]; do sleep 0.02; done", with_late_handler, sent, 0
    # A blocked signal stays pending, like one whose thread waits for a CPU.
    yield check, "echo up 0 0.; kill -TERM $WORKER", lambda *_: None, "TERM", 0, "env --block-signal=TERM"
    for runner in FORWARDERS:
        yield usr1_reaches_the_command, runner
    for sent in [signal.SIGHUP, signal.SIGTERM]:
        yield a_service_ends_with_its_command, sent
    for victim in ["zk", "group", "supervisor"]:
        yield kill_ends_all_processes, victim


def family(pid):
    """Returns `pid` and its descendants."""
    lists = Path(f"/proc/{pid}/task").glob("*/children")
    return [pid, *(it for file in lists for child in file.read_text().split() for it in family(int(child)))]


def like_timeout(pid, sent):
    os.kill(pid, sent)
    time.sleep(0.02)
    os.killpg(pid, sent)


def like_systemd(pid, sent):
    for process in family(pid):
        os.kill(process, sent)
        time.sleep(0.005)


def a_signal_arrives_once(runner, wrapper, sent, senders):
    # The cleanup has its own group, as under `timeout`.
    work = f"""if True:
        import os, signal, subprocess
        signal.pthread_sigmask(signal.SIG_BLOCK, [{sent:d}])
        print(f"up {{os.getpid()}} 0.", flush=True)
        for turn in range({len(senders)}):
            signal.sigwait([{sent:d}])
            again = signal.sigtimedwait([{sent:d}], 0.1)
            cleanup = subprocess.call(["setsid", "env", "--default-signal", "sleep", "1.5"])
            print(turn, "twice" if again or cleanup or signal.sigpending() else "once", flush=True)"""
    with Script(f"exec {runner}", f'exec {wrapper} "$PYTHON" work', work) as script:
        script.up()
        script.until("idle processes", lambda: all(status(it, "State") == "S" for it in family(script.shell.pid)))
        for turn, send in enumerate(senders):
            send(script.shell.pid, sent)
            assert script.expect(f"{turn} (once|twice)")[1] == "once", f"twice from {send.__name__}"


def work_that_is_left_while_term_is_held_back_has_not_succeeded():
    with Script(f"export HOLDER=$$; exec {LOCK}", "sleep 1000 & kill -TERM $HOLDER; sleep 0.05") as script:
        script.exits_with(143)


def senders():
    yield (work_that_is_left_while_term_is_held_back_has_not_succeeded,)
    for runner in [FLOCK.replace("flock", "flock --no-fork"), *FORWARDERS]:
        for sent in [signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGUSR1]:
            yield a_signal_arrives_once, runner, "", sent, [os.killpg, os.kill]
    for runner in FORWARDERS:
        for wrapper in ["", "setsid"]:
            for send in [like_timeout, like_systemd]:
                yield a_signal_arrives_once, runner, wrapper, signal.SIGTERM, [send]


def a_daemon_is_named():
    with Script(LOCK, "setsid --fork sh work") as script:
        daemon, _ = script.up()
        script.expect(rf"sleep \(pid {daemon}\).*--leave-daemons")
        os.kill(daemon, signal.SIGKILL)
        script.exits_with(0)


def a_process_of_another_user_keeps_the_lock():
    line = "exec setpriv --bounding-set -kill --inh-caps -kill zk lock --kill-after 0s /zk/m/l -- sh job"
    with Script(line, f"exec setpriv --reuid 65534 /bin/sh -c '{SLEEPER}'") as script:
        other, _ = script.up()
        script.shell.terminate()
        script.expect(rf"pid {other}\).*could not be killed")
        assert script.shell.poll() is None
        os.kill(other, signal.SIGKILL)
        script.exits_with(137)


def a_process_that_proc_hides_is_killed():
    work = """if True:
        import ctypes, os, signal
        PR_SET_DUMPABLE = 4
        ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 0)
        print(f"up {os.getpid()} 0.", flush=True)
        signal.pause()"""
    hide = "mount -t proc -o hidepid=invisible,gid=65534 proc /proc"
    line = f"exec unshare -m sh -c '{hide} && exec setpriv --bounding-set -sys_ptrace --inh-caps -sys_ptrace {LOCK}'"
    with Script(line, '"$PYTHON" work & wait', work) as script:
        script.up()
        script.shell.terminate()
        script.exits_with(143)


def survivors():
    if os.geteuid() != 0:
        os.execvp("sudo", ["sudo", sys.executable, *sys.argv])
    foreign_proc = [(a_refusal_is_explained, f"unshare -pf {it}", "--mount-proc") for it in [*FORWARDERS, CHECK]]
    return [(a_daemon_is_named,), (a_process_of_another_user_keeps_the_lock,), (a_process_that_proc_hides_is_killed,), *foreign_proc]


def failure(row):
    check, *arguments = row
    try:
        check(*arguments)
    except AssertionError as error:
        return f"{check.__name__}{arguments}: {error}"


with ThreadPoolExecutor(8) as pool:
    sys.exit("\n".join(filter(None, pool.map(failure, globals()[sys.argv[2]]()))) or 0)
