"""Containers without an engine: namespaces on a bridge, with a read-only root and /etc/hosts as DNS."""

import os
import shlex
import subprocess
import threading
import time
from pathlib import Path

# Each wait ends as soon as its condition holds. Only a failure takes this long, in seconds.
WAIT_MAX = 120

# The id of the user and the group raft. A user namespace has only the id 0, so its containers run as root.
RAFT = 10001 if int(Path("/proc/self/uid_map").read_text().split()[2]) > 10001 else 0


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * WAIT_MAX)
    assert done.returncode == 0, f"{command} exits with {done.returncode}: {done.stdout}{done.stderr}"
    return done.stdout


def wait_until(what, condition):
    ends_at = time.monotonic() + WAIT_MAX
    while not condition():
        assert time.monotonic() < ends_at, f"waited in vain until {what}"
        time.sleep(0.05)


class Network:
    """A bridge with the addresses 10.0.`number`.0/24. `programs` becomes /usr/local/bin of its containers."""

    def __init__(self, number, programs, scratch):
        self.bridge, self.subnet, self.programs, self.scratch = f"hub{number}", f"10.0.{number}", programs, scratch
        self.records, self.containers, self.lock = {}, [], threading.Lock()
        # DNS keeps the old address of a restarted container for this long.
        self.dns_delay_seconds = 0.3
        # Without a MAC address of its own, a bridge uses that of a container, and changes it when this stops.
        run("ip", "link", "add", self.bridge, "address", "02:00:00:00:00:01", "up", "type", "bridge")
        run("ip", "address", "add", f"{self.subnet}.1/24", "dev", self.bridge)

    def folder(self, name):
        (self.scratch / name).mkdir(parents=True, exist_ok=True)
        return self.scratch / name

    def volume(self, name, owner=RAFT):
        os.chown(self.folder(name), owner, owner)
        return self.folder(name)

    def publish(self, container):
        with self.lock:
            self.records[container.name] = container.ip
            for each in self.containers:
                each.write_hosts()


class Container:
    """Has a new IP address. `name` is its name in DNS. `mounts` maps its paths to (folder, "ro" or "rw").

    Its commands run as the user raft, in the folder `directory`.
    """

    def __init__(self, network, name, mounts, directory="/"):
        number = len(network.containers) + 2
        self.network, self.name, self.ip = network, name, f"{network.subnet}.{number}"
        link = f"{network.bridge}-{number}"
        self.host_name, self.environment, self.process = name.split(".")[0], {}, None
        self.directory = directory
        self.root = network.folder(f"root{number}")
        self.log = network.scratch / f"log{number}"
        self.log.touch()
        (self.root / "etc").mkdir()
        (self.root / "etc/nsswitch.conf").write_text("hosts: files\n")
        (self.root / "etc/group").write_text(f"raft:x:{RAFT}:\n")
        with network.lock:
            self.write_hosts()
            network.containers.append(self)
        system = {path: (path, "ro") for path in ["/usr", "/bin", "/lib", "/lib64"] if os.path.exists(path)}
        mounts = {**system, "/usr/local/bin": (network.programs, "ro"), **mounts}
        for path in ["/proc", "/dev", *mounts]:
            (self.root / path[1:]).mkdir(parents=True, exist_ok=True)
        steps = [
            ["ip", "link", "add", "eth0", "up", "type", "veth", "peer", link, "netns", "1"],
            ["ip", "address", "add", f"{self.ip}/24", "dev", "eth0"],
            ["ip", "link", "set", "lo", "up"],
            ["mount", "--bind", "-o", "ro", self.root, self.root],
            *(["mount", "--rbind", path, f"{self.root}{path}"] for path in ["/proc", "/dev"]),
            *(["mount", "--bind", "-o", mode, source, f"{self.root}{path}"] for path, (source, mode) in mounts.items()),
        ]
        script = [shlex.join(map(str, step)) for step in steps]
        script += [f"printf {self.host_name} >/proc/sys/kernel/hostname", "echo ready", "exec cat"]
        # This process keeps the namespaces, like the pause container of a pod.
        self.pause = subprocess.Popen(
            ["unshare", "--net", "--uts", "--mount", "sh", "-ec", "\n".join(script)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self.pause.stdout.readline() == b"ready\n", f"cannot set up {name}"
        run("ip", "link", "set", link, "master", network.bridge, "up")

    def write_hosts(self):
        lines = ["127.0.0.1 localhost", f"{self.ip} {self.name} {self.host_name}"]
        lines += [f"{ip} {name}" for name, ip in self.network.records.items() if name != self.name]
        (self.root / "etc/hosts.new").write_text("\n".join(lines) + "\n")
        (self.root / "etc/hosts.new").replace(self.root / "etc/hosts")

    def inside(self, command, user=RAFT):
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        enter = ["nsenter", f"--target={self.pause.pid}", "--net", "--uts", "--mount"]
        enter += ["unshare", f"--root={self.root}", f"--wd={self.directory}"]
        enter += [f"--setuid={user}", f"--setgid={user}"] if user else []
        return [*enter, "/usr/bin/env", "-i", "PATH=/usr/local/bin:/usr/bin:/bin", *variables, *command]

    def start(self, command):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.inside(command), stdout=log, stderr=log)
        threading.Timer(self.network.dns_delay_seconds, self.network.publish, [self]).start()

    def exec(self, *command, user=RAFT):
        return run(*self.inside(command, user))

    def fail(self, *command, user=RAFT):
        """Returns the output of a command that must fail."""
        done = subprocess.run(self.inside(command, user), capture_output=True, text=True, timeout=WAIT_MAX)
        assert done.returncode != 0, f"{command} succeeds: {done.stdout}"
        return done.stdout + done.stderr

    def assert_runs(self):
        assert self.process.poll() is None, f"{self.name} has exited with {self.process.returncode}"

    def stop(self, grace_seconds):
        self.assert_runs()
        self.process.terminate()
        assert self.process.wait(grace_seconds) == 0, f"{self.name} has not stopped cleanly"
        self.pause.communicate()
