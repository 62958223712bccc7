"""Runs the one container of a pod, as a kubelet and a container engine would.

It gets new addresses, its own namespaces with its command as PID 1, the image as a read-only root, and the user,
variables, volumes, probes, preStop hook and grace period of its spec. No cgroup limit or seccomp profile is applied.
"""

import base64
import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import subprocess
import threading
import time
from pathlib import Path

from api import TLS, api


def shell(script):
    subprocess.run(["sh", "-ec", script], check=True)


def now():
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


def project(directory, files, mode, group):
    """Replaces all files at once by swapping the link ..data, like the kubelet."""
    link = directory / "..data"
    old = link.resolve() if link.exists() else None
    if old and {file.name: file.read_bytes() for file in old.iterdir()} == files:
        return
    new = directory / f"..{time.time_ns()}"
    new.mkdir(parents=True)
    for name, data in files.items():
        (new / name).write_bytes(data)
        (new / name).chmod(mode)
        os.chown(new / name, 0, group)
        if not (directory / name).is_symlink():
            (directory / name).symlink_to(f"..data/{name}")
    (directory / "..new").symlink_to(new.name)
    (directory / "..new").rename(link)
    if old:
        shutil.rmtree(old)


class Pod(threading.Thread):
    def __init__(self, pod, cluster, host, number):
        super().__init__(daemon=True)
        self.meta, self.spec, self.host = pod["metadata"], pod["spec"], host
        (self.container,) = self.spec["containers"]
        self.name = self.meta["name"]
        self.namespace = f"namespaces/{self.meta['namespace']}"
        self.dir = Path("pods", self.name).absolute()
        self.ips = [f"10.244.0.{number}", f"fd44::{number}"]
        self.network, self.interface = f"{cluster}-{number}", f"pod{number}"
        self.user = {"runAsUser": 7311, "runAsGroup": 7311, "fsGroup": 0} | self.spec["securityContext"]
        self.is_gone, self.restarts = False, 0

    def say(self, *words):
        print(now(), self.name, *words, flush=True)

    def is_deleted(self):
        return self.is_gone or "deletionTimestamp" in self.meta

    def secret(self, name):
        """Raises KeyError if it is missing."""
        return {key: base64.b64decode(text) for key, text in api(f"{self.namespace}/secrets/{name}")["data"].items()}

    def volume(self, volume):
        """Creates a volume, and returns its directory."""
        path, group = self.dir / "volumes" / volume["name"], self.user["fsGroup"]
        if claim := volume.get("persistentVolumeClaim"):
            claim = api(f"{self.namespace}/persistentvolumeclaims/{claim['claimName']}")
            path = Path("disks", claim["spec"]["volumeName"]).absolute()
            if path.stat().st_gid != group:
                shell(f"chgrp -R {group} {path}; chmod -R g+rwX {path}; chmod g+s {path}")
        elif source := volume.get("secret"):
            files = self.secret(source["secretName"])
            chosen = {item["path"]: files[item["key"]] for item in source.get("items", [])}
            project(path, chosen or files, source["defaultMode"], group)
        elif source := volume.get("configMap"):
            data = api(f"{self.namespace}/configmaps/{source['name']}")["data"]
            project(path, {name: text.encode() for name, text in data.items()}, 0o644, group)
        else:
            assert "projected" in volume, f"unknown kind of volume: {volume}"
            bound = {"kind": "Pod", "apiVersion": "v1", "name": self.name, "uid": self.meta["uid"]}
            account = f"{self.namespace}/serviceaccounts/{self.spec['serviceAccountName']}"
            seconds = volume["projected"]["sources"][0]["serviceAccountToken"]["expirationSeconds"]
            token = api(f"{account}/token", "POST", {"spec": {"boundObjectRef": bound, "expirationSeconds": seconds}})
            files = {"token": token["status"]["token"].encode(), "ca.crt": Path("api.crt").read_bytes()}
            project(path, files, 0o644, group)
        return path

    def environment_and_command(self):
        env = {"PATH": "/usr/local/bin:/usr/bin:/usr/sbin", "HOME": "/nonexistent", "HOSTNAME": self.name}
        env |= {"KUBERNETES_SERVICE_HOST": "10.96.0.1", "KUBERNETES_SERVICE_PORT": "443"}
        for source in self.container.get("envFrom", []):
            env |= {name: value.decode() for name, value in self.secret(source["secretRef"]["name"]).items()}

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda match: env.get(match[1], match[0]), text)

        for item in self.container.get("env", []):
            source = item.get("valueFrom", {})
            if reference := source.get("secretKeyRef"):
                env[item["name"]] = self.secret(reference["name"])[reference["key"]].decode()
            elif source:
                section, field = source["fieldRef"]["fieldPath"].split(".")
                env[item["name"]] = {"metadata": self.meta, "spec": self.spec}[section][field]
            else:
                env[item["name"]] = expand(item.get("value", ""))
        return env, [expand(word) for word in self.container["command"] + self.container.get("args", [])]

    def launch(self):
        env, command = self.environment_and_command()
        root = Path("../images", self.container["image"]).resolve(strict=True)
        paths = {volume["name"]: self.volume(volume) for volume in self.spec.get("volumes", [])}
        mounts = ["--bind", root, "/", "--proc", "/proc", "--dev", "/dev"]
        for mount in self.container.get("volumeMounts", []):
            target = mount["mountPath"].replace("/var/run", "/run")
            (root / target[1:]).mkdir(parents=True, exist_ok=True)
            mounts += ["--ro-bind" if mount.get("readOnly") else "--bind", paths[mount["name"]], target]
        for name in "hosts", "resolv.conf":
            mounts += ["--ro-bind", self.dir / name, f"/etc/{name}"]
        # Like runc, give the user the pipe of its output, so that it can open /dev/stdout.
        with open(f"{self.dir}.log", "a") as file:
            log = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=file).stdin
        os.fchown(log.fileno(), self.user["runAsUser"], -1)
        reader, writer = os.pipe()
        sandbox = ["nsenter", f"--net=/run/netns/{self.network}", "bwrap", *mounts, "--remount-ro", "/"]
        sandbox += ["--unshare-pid", "--as-pid-1", "--unshare-uts", "--hostname", self.name, "--info-fd", str(writer)]
        sandbox += ["--chdir", "/var/lib/tidemark", "setpriv", "--clear-groups"]
        sandbox += ["--bounding-set=-all", "--inh-caps=-all"]
        sandbox += [f"--reuid={self.user['runAsUser']}", f"--regid={self.user['runAsGroup']}"]
        self.process = subprocess.Popen(
            sandbox + command, env=env, pass_fds=[writer], stdout=log, stderr=log, start_new_session=True
        )
        log.close()
        os.close(writer)
        with os.fdopen(reader) as info:
            self.pid = json.load(info)["child-pid"]

    def report(self, is_ready, state, phase="Running"):
        self.say("ready" if is_ready else "not ready", state)
        container = {"name": self.container["name"], "image": self.container["image"], "imageID": ""}
        condition = {"status": str(is_ready), "lastTransitionTime": now()}
        status = {
            "phase": phase,
            "podIP": self.ips[0],
            "podIPs": [{"ip": ip} for ip in self.ips],
            "conditions": [condition | {"type": kind} for kind in ("Ready", "ContainersReady")],
            "containerStatuses": [container | {"ready": is_ready, "restartCount": self.restarts, "state": state}],
        }
        if not self.is_gone:
            api(f"{self.namespace}/pods/{self.name}/status", "PATCH", {"status": status})

    def passes(self, probe):
        get, timeout = probe["httpGet"], probe["timeoutSeconds"]
        port = next(port["containerPort"] for port in self.container["ports"] if port["name"] == get["port"])
        if get["scheme"] == "HTTPS":
            connection = http.client.HTTPSConnection(self.ips[0], port, timeout=timeout, context=TLS)
        else:
            connection = http.client.HTTPConnection(self.ips[0], port, timeout=timeout)
        try:
            connection.request("GET", get["path"])
            return connection.getresponse().status < 400
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()

    def stop(self, grace_seconds):
        process, pid, deadline = self.process, self.pid, time.monotonic() + grace_seconds
        if hook := self.container.get("lifecycle", {}).get("preStop"):
            subprocess.run(["nsenter", f"--target={pid}", "--all", "--root", *hook["exec"]["command"]], check=False)
        with contextlib.suppress(ProcessLookupError):
            self.say("SIGTERM")
            os.kill(pid, signal.SIGTERM)
            while process.poll() is None and time.monotonic() < deadline and not self.is_gone:
                time.sleep(0.5)
            if process.poll() is None:
                self.say("SIGKILL")
                os.kill(pid, signal.SIGKILL)

    def supervise(self):
        """Probes the container until it exits."""
        has_started, is_ready = "startupProbe" not in self.container, "readinessProbe" not in self.container
        running, due, failures = {"running": {"startedAt": now()}}, {}, {}
        grace, is_stopping = None, False
        self.report(is_ready, running)
        while self.process.poll() is None:
            for kind in ["livenessProbe", "readinessProbe"] if has_started else ["startupProbe"]:
                probe = self.container.get(kind)
                if not probe or time.monotonic() < due.get(kind, 0):
                    continue
                due[kind] = time.monotonic() + probe["periodSeconds"]
                has_passed = self.passes(probe)
                has_started |= has_passed
                failures[kind] = 0 if has_passed else failures.get(kind, 0) + 1
                has_failed = failures[kind] >= probe["failureThreshold"]
                if kind == "readinessProbe" and (has_passed or has_failed) and is_ready != has_passed:
                    is_ready = has_passed
                    self.report(is_ready, running)
                elif kind != "readinessProbe" and has_failed:
                    grace = probe.get("terminationGracePeriodSeconds", self.spec["terminationGracePeriodSeconds"])
            if self.is_deleted():
                grace = self.meta.get("deletionGracePeriodSeconds", 0)
            if grace is not None and not is_stopping:
                is_stopping = True
                threading.Thread(target=self.stop, args=[grace], daemon=True).start()
            time.sleep(0.5)

    def connect(self):
        self.dir.mkdir(parents=True, exist_ok=True)
        domain = f"{self.meta['namespace']}.svc.cluster.local"
        full_name = f"{self.name}.{self.spec['subdomain']}.{domain}" if "subdomain" in self.spec else ""
        hosts = ["127.0.0.1 localhost", "::1 localhost", *(f"{ip} {full_name} {self.name}" for ip in self.ips)]
        (self.dir / "hosts").write_text("\n".join(hosts) + "\n")
        resolver = f"search {domain} svc.cluster.local cluster.local\nnameserver {self.host}\noptions ndots:5\n"
        (self.dir / "resolv.conf").write_text(resolver)
        (self.dir / "network").write_text(f"/run/netns/{self.network}")
        link, inside = self.interface, f"ip -n {self.network}"
        shell(f"""ip netns add {self.network}; ip link add {link} type veth peer eth0 netns {self.network}
            ip link set {link} up; {inside} link set lo up; {inside} link set eth0 up""")
        for ip, gateway, flag in zip(self.ips, ("169.254.1.1", "fe80::1"), ("", "nodad")):
            shell(f"""{inside} address add {ip} dev eth0 {flag}; ip address add {gateway} dev {link} {flag}
                ip route add {ip} dev {link}
                {inside} route add {gateway} dev eth0; {inside} route add default via {gateway} dev eth0""")

    def run(self):
        self.connect()
        while not self.is_deleted():
            try:
                self.launch()
            except (KeyError, FileNotFoundError) as error:
                self.say("an image, a volume or a Secret is missing:", error)
                time.sleep(5)
                continue
            self.supervise()
            code = self.process.returncode
            if self.is_deleted() or self.spec["restartPolicy"] == "Never":
                ended = {"terminated": {"exitCode": code, "finishedAt": now()}}
                self.report(False, ended, "Failed" if code else "Succeeded")
                break
            self.report(False, {"waiting": {"reason": "CrashLoopBackOff", "message": f"exit {code}"}})
            end = time.monotonic() + min(300, 10 * 2**self.restarts)
            self.restarts += 1
            while time.monotonic() < end and not self.is_deleted():
                time.sleep(0.5)
        shell(f"ip link delete {self.interface}; ip netns delete {self.network}")
        while not self.is_deleted():
            time.sleep(1)
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.meta["uid"]}}
        api(f"{self.namespace}/pods/{self.name}", "DELETE", options)
