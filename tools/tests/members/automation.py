"""Runs the guide's playbook in Ansible, and the alert rules in a Prometheus server, against real ensembles."""

import json
import os
import re
import subprocess
import sys
import urllib.request

from servers import ALL_WORDS, REPOSITORY, WORK, Ensemble, certificate, free_port, until
from support import Load, background, main, restarter, test, zk


def script(name, text):
    file = WORK / name
    file.parent.mkdir(exist_ok=True)
    file.write_text(f"#!/bin/sh\n{text}\n")
    file.chmod(0o755)
    return file


@test
def the_playbook_of_the_guide_runs_twice_under_load():
    ensemble = Ensemble(settings=ALL_WORDS).start()
    load = Load(ensemble.address)
    guide = (REPOSITORY / "etc/docs/operating.md").read_text()
    (playbook,) = [block for block in re.findall(r"```yaml\n(.*?)```", guide, re.DOTALL) if "hosts: zookeeper" in block]
    (WORK / "restart.yml").write_text(playbook)
    (WORK / "cells.json").write_text(json.dumps({"nyc": ensemble.address}))
    # All three hosts are this machine, so a script stands in for systemd.
    restart, restarted = restarter(ensemble)
    (WORK / "restart.py").write_text(restart[-1].replace("b'{id}'", "__import__('os').environb[b'MEMBER']"))
    script("bin/systemctl", f'case $1 in show) printf "LoadState=loaded\\nActiveState=active\\n";; restart) python3 {WORK}/restart.py;; esac')
    inventory = ["[zookeeper]"]
    for server in ensemble.servers:
        python = script(f"python{server.id}", f'MEMBER={server.id} exec {sys.executable} "$@"')
        inventory.append(f"zk{server.id} zookeeper_id={server.id} ansible_connection=local ansible_python_interpreter={python}")
    (WORK / "inventory").write_text("\n".join(inventory))
    environment = {"PATH": f"{WORK}/bin:{os.environ['PATH']}", "ZK_CLIENT_CONFIG": WORK / "cells.json", "HOME": WORK, "LC_ALL": "C.UTF-8"}

    def play():
        words = [sys.executable, "-m", "ansible", "playbook", "-i", WORK / "inventory", WORK / "restart.yml", "-e", "ansible_become=false"]
        return subprocess.run(words, env=os.environ | environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=600)

    for _ in range(2):
        done = play()
        assert done.returncode == 0, done.stdout + done.stderr
    assert restarted == [1, 2, 3] * 2, restarted
    # A run that fails after its reservation touches no other member, and can be repeated after a release.
    script("bin/python3", "exit 1")
    assert play().returncode != 0 and len(restarted) == 6
    (WORK / "bin/python3").unlink()
    zk(ensemble.address, "member", "release", 1)
    assert play().returncode == 0 and len(restarted) == 9
    load.check()
    assert load.kazoo.client_id[0] == load.session


@test
def prometheus_fires_the_alerts_for_a_stopped_member_and_for_certificates():
    ensemble = Ensemble(settings=ALL_WORDS)
    for server in ensemble.servers:
        server.use_tls(days=3 if server.id == 2 else 365)
    ensemble.configure(lambda server: server.line(has_client_port=False)).start()
    tls = {"ca": str(WORK / "ca.pem"), "cert": str(certificate("gateway", days=5))}
    (WORK / "cells.json").write_text(json.dumps({"nyc": {"addrs": ensemble.address, "root": "/", "tls": tls}}))
    metrics, web = free_port(), free_port()
    background("zk", "--config", WORK / "cells.json", "gateway", "--insecure", "--port", "0", "--metrics", f"127.0.0.1:{metrics}")
    # These are the project's rules, except that they fire after seconds instead of minutes.
    alerts = (REPOSITORY / "tools/deploy/alerts.yml").read_text()
    (WORK / "alerts.yml").write_text(re.sub(r"for: (\d+)m", r"for: \1s", alerts))
    job = {"job_name": "zkcells", "static_configs": [{"targets": [f"127.0.0.1:{metrics}"]}]}
    intervals = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    (WORK / "prometheus.yml").write_text(json.dumps({"global": intervals, "rule_files": ["alerts.yml"], "scrape_configs": [job]}))
    places = [f"--config.file={WORK}/prometheus.yml", f"--storage.tsdb.path={WORK}/series", f"--web.listen-address=127.0.0.1:{web}"]
    background("prometheus", "--log.level=error", *places)

    def firing():
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{web}/api/v1/alerts", timeout=5) as reply:
                alerts = json.load(reply)["data"]["alerts"]
        except OSError:
            return set()
        return {(it["labels"]["alertname"], it["labels"].get("member")) for it in alerts if it["state"] == "firing"}

    certificates = {("ZkcellsMemberCertificateExpires", "2"), ("ZkcellsClientCertificateExpires", None)}
    until("only the certificates have alerts", lambda: firing() == certificates, 120)
    stopped = next(server for server in ensemble.followers() if server.id != 2)
    stopped.kill()
    outage = {("ZkcellsMemberUnhealthy", str(stopped.id)), ("ZkcellsNoSpareVoter", None)}
    until("the stopped member has alerts", lambda: firing() == certificates | outage, 120)
    stopped.start()
    until("those alerts have resolved", lambda: firing() == certificates, 120)


if __name__ == "__main__":
    main()
