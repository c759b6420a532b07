"""Runs the files of deploy/ as its README describes. `.ci/deploy` starts this script in namespaces."""

import copy
import http.client
import json
import os
import re
import shlex
import shutil
import socket
import ssl
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import yaml

from containers import RAFT, WAIT_MAX, Container, Network, run, wait_until
from kubernetes import Secret, StatefulSet

DEPLOY = Path("deploy")
STARTED = time.monotonic()


def step(text):
    print(f"{time.monotonic() - STARTED:4.1f} s  {text}\n", end="", flush=True)


def image_settings():
    last_stage = (DEPLOY / "Dockerfile").read_text().split("\nFROM ")[-1]
    return {
        "ENTRYPOINT": json.loads(re.search(r"^ENTRYPOINT (.*)", last_stage, re.M)[1]),
        "ENV": dict(re.findall(r"^ENV (\w+)=(.*)", last_stage, re.M)),
        "CMD": json.loads(re.search(r"^CMD (.*)", last_stage, re.M)[1]),
        # The directories that belong to the image's user.
        "owned": " ".join(re.findall(r"install -d -o raft -g raft -m \d+ ([/\w ]+)", last_stage)).split(),
    }


def from_readme(start):
    """Returns the words of each command in the README that begins with `start`."""
    found = re.findall(rf"(?:^|`)({re.escape(start)}[^`\n]*)", (DEPLOY / "README.md").read_text(), re.M)
    assert found, f"the README has no command {start}"
    return [shlex.split(command) for command in found]


def new_key(network, name, *options):
    path = network.folder("keys") / name
    run(network.programs / "raftctl", "key", path, *options)
    return path


def assert_refuses_strangers(network, node):
    """Asks `node` from another container of its network, without a key and with the key of another cluster."""
    stranger = Container(network, "stranger", {"/home": (network.volume("stranger"), "rw")}, "/home")
    stranger.exec("raftctl", "key", "foreign.key")
    wait_until("the stranger knows the node's name", lambda: network.records.get(node.name) == node.ip)
    stranger.environment = {"RAFT_CLUSTER": f"1={node.name}:7101"}

    def assert_client_is_refused(option):
        output = stranger.fail("app", "put", "stranger", "was here", option)
        assert re.search("TLS|certificate", output), output

    with ThreadPoolExecutor() as threads:
        list(threads.map(assert_client_is_refused, ["--insecure", "--tls=foreign.key"]))

    curl = ["curl", "--silent", "--show-error", "--fail", "--insecure"]
    # The program has refused the node's certificate. curl accepts it, so here the node must refuse.
    output = stranger.fail(*curl, "--no-alpn", "--cert", "foreign.key", f"https://{node.ip}:7101")
    assert "unknown ca" in output, output
    # This shows that the requests below reach the node.
    stranger.exec(*curl, f"http://{node.ip}:8101/healthz")
    for path in ["/v1/members", "/v1/kv/stranger", "/metrics"]:
        for scheme, *options in [["http"], ["https"], ["https", "--cert", "foreign.key"]]:
            output = stranger.fail(*curl, *options, f"{scheme}://{node.ip}:8101{path}")
            assert re.search("error: 40[013]|alert", output), output


def voters(container):
    """Returns the incarnation of each voter."""
    members = json.loads(container.exec("raftctl", "members", "--json", f"--timeout={WAIT_MAX}"))["members"]
    return {member["id"]: member["incarnation"] for member in members if member["role"] == "voter"}


def change_members(pod, *command):
    """Repeats the command until it succeeds, because voters on a busy machine may answer too late."""

    def is_accepted():
        code = subprocess.run(pod.inside(["raftctl", *command]), stdout=subprocess.DEVNULL).returncode
        assert code in (0, 1, 2), f"{command} exits with {code}"
        return code == 0

    wait_until(f"the cluster accepts {command}", is_accepted)


class Client:
    """An HTTPS client that reaches the ready pods under the name of their service."""

    def __init__(self, service, statefulset, key):
        self.name, self.statefulset, self.keys = service["metadata"]["name"], statefulset, []
        (self.port,) = service["spec"]["ports"]
        self.use(key, trusted=[key])

    def use(self, key, trusted):
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.tls.load_cert_chain(key)
        for each in trusted:
            self.tls.load_verify_locations(each)

    def is_admitted(self, pod):
        try:
            return self.ask(pod, "GET", "/v1/members")[0] == 200
        except ssl.SSLError:
            return False

    def ask(self, pod, method, path, body=None, headers=()):
        """Returns the status and the body. After an error that a client may repeat, the status is 503."""
        connection = http.client.HTTPConnection(self.name, self.port["port"])
        try:
            connection.sock = socket.create_connection((pod.ip, pod.port(self.port["targetPort"])), WAIT_MAX)
            connection.sock = self.tls.wrap_socket(connection.sock, server_hostname=self.name)
            connection.request(method, path, body, dict(headers))
            response = connection.getresponse()
            return 503 if response.status == 504 else response.status, response.read().decode()
        except (ConnectionError, ssl.SSLEOFError):
            return 503, ""
        finally:
            connection.close()

    def write(self):
        key = f"key{len(self.keys)}"

        def is_written(pod):
            status, text = self.ask(pod, "PUT", f"/v1/kv/{key}", key, {"Idempotency-Key": key})
            assert status in (201, 503), f"{pod.host_name} answers {status}: {text}"
            return status == 201

        pods = self.statefulset.pods
        wait_until(f"{key} is written", lambda: any(pod.passes("readiness") and is_written(pod) for pod in pods))
        self.keys.append(key)

    def assert_have_all_keys(self, pods):
        for pod in pods:
            for key in self.keys:
                path = f"/v1/kv/{key}?consistency=stale"
                wait_until(f"{pod.host_name} has {key}", lambda: self.ask(pod, "GET", path) == (200, key))


def changed(spec, replicas, **variables):
    spec = copy.deepcopy({**spec, "replicas": replicas})
    for variable in spec["template"]["spec"]["containers"][0]["env"]:
        if variable["name"] in variables:
            variable["value"] = variables.pop(variable["name"])
    assert not variables, f"the template lacks {variables}"
    return spec


def replace_key(client, secret, old, new):
    """Changes the secret in three steps, and waits after each one until all pods have read it."""
    for files, key, trusted, is_admitted in [
        ([old, new], new, old, True),
        ([new, old], new, new, True),
        ([new], old, new, False),
    ]:
        secret.write(old.name, "".join(file.read_text() for file in files))
        client.use(key, [trusted])
        for pod in client.statefulset.pods:
            wait_until(f"{pod.host_name} has read the secret", lambda: client.is_admitted(pod) == is_admitted)
        client.use(new, [old, new])
        client.write()


def check_kubernetes(network):
    objects = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text())
    objects = {(each["kind"], each["metadata"]["name"]): each for each in objects}
    spec = objects["StatefulSet", "raft"]["spec"]
    headless = objects["Service", spec["serviceName"]]["spec"]
    assert headless["clusterIP"] == "None" and headless["publishNotReadyAddresses"], "waiting pods have no names"
    for service in [headless, objects["Service", "raft"]["spec"]]:
        assert service["selector"].items() <= spec["template"]["metadata"]["labels"].items()

    five = ",".join(f"{id}=raft-{id - 1}.$(DOMAIN):7101" for id in range(1, 6))
    ((*_, secret_name, _, key_name),) = from_readme("kubectl create secret generic")
    (volume,) = [each["secret"] for each in spec["template"]["spec"]["volumes"] if "secret" in each]
    key = new_key(network, key_name)
    secret = Secret(network.folder("secret"), volume["defaultMode"])
    secret.write(key_name, key.read_text())
    raft = StatefulSet(network, "raft", {secret_name: secret}, image_settings())
    writer = new_key(network, "write.key", "--role=write", "--signed-by", key)
    client, pods = Client(objects["Service", "raft"], raft, writer), raft.pods

    step("Kubernetes: the first pod is alive, but not ready without the others")
    raft.apply({**spec, "replicas": 1})
    pods[0].wait_for("startup", "liveness")
    assert not pods[0].passes("readiness"), "the first pod is ready alone"

    step("Kubernetes: three pods found the cluster")
    pods[0].exec(*from_readme("kubectl exec raft-0 -- raftctl init")[0][4:6])
    raft.apply(spec)
    raft.roll(client.write)
    client.write()
    founders = voters(pods[0])
    assert list(founders) == [1, 2, 3], founders

    step("Kubernetes: a rolling update keeps the members")
    spec = copy.deepcopy(spec)
    spec["template"]["spec"]["containers"][0]["env"].append({"name": "RUST_LOG", "value": "info"})
    raft.apply(spec)
    raft.roll(client.write)
    assert voters(pods[0]) == founders

    step("Kubernetes: a pod loses its volume")
    raft.replace(0, lambda: raft.delete_claims(0))
    raft.roll(client.write)
    wait_until("node 1 votes as a new incarnation", lambda: voters(pods[0]).get(1) not in (None, founders[1]))

    # Each attempt to reach an old address costs a second, and the steps above have covered this case.
    network.dns_delay_seconds = 0

    step("Kubernetes: the new list and one command make five nodes")
    raft.apply(changed(spec, 5, RAFT_CLUSTER=five))
    pods[4].wait_for("startup", "liveness")
    assert not pods[4].passes("readiness"), "the update would restart old pods before the new ones are members"
    change_members(pods[4], "add", "--all")
    raft.roll(client.write)
    assert list(voters(pods[0])) == [1, 2, 3, 4, 5]
    client.assert_have_all_keys(pods[3:])

    step("Kubernetes: two nodes leave")
    for pod in [pods[4], pods[3]]:
        change_members(pod, "leave")
    raft.apply(spec)
    raft.roll(client.write)
    assert list(voters(pods[0])) == [1, 2, 3]
    client.assert_have_all_keys(pods)

    step("Kubernetes: a changed secret replaces the key without a restart")
    replace_key(client, secret, key, new_key(network, "next.key"))
    assert list(voters(pods[0])) == [1, 2, 3]
    client.assert_have_all_keys(pods)

    step("Kubernetes: a stranger gets nothing")
    assert_refuses_strangers(network, pods[0])


def compose_container(network, name, service):
    image, mounts = image_settings(), {}
    for volume, path, *mode in (each.split(":") for each in service["volumes"]):
        mounts[path] = (network.folder(f"volumes/{volume}"), mode[0] if mode else "rw")
        # Docker copies the directories of the image into a new volume, with their owners.
        for owned in image["owned"]:
            if Path(owned).is_relative_to(path):
                network.volume(f"volumes/{volume}/{Path(owned).relative_to(path)}")
    container = Container(network, name, mounts)
    container.environment = {**image["ENV"], **service["environment"]}
    return container


def compose_up(network, services):
    """Runs the service `key` to its end, and returns the nodes once they are healthy."""
    creator = compose_container(network, "key", services["key"])
    creator.exec(*(word.replace("$$", "$") for word in services["key"]["entrypoint"]))

    def is_healthy(node):
        node.assert_runs()
        kind, *command = services[node.name]["healthcheck"]["test"]
        assert kind == "CMD"
        return subprocess.run(node.inside(command), capture_output=True).returncode == 0

    nodes = {}
    for name, service in services.items():
        if name != "key":
            assert service["hostname"] == name
            assert service["depends_on"] == {"key": {"condition": "service_completed_successfully"}}
            nodes[name] = compose_container(network, name, service)
            nodes[name].start(image_settings()["ENTRYPOINT"] + service["command"])
            assert len(nodes) > 1 or not is_healthy(nodes[name]), "the first container is healthy alone"
    for node in nodes.values():
        wait_until(f"{node.name} is healthy", lambda: is_healthy(node))
    return nodes


def check_compose(network):
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]

    step("Docker: the image does not start without a key, and names the remedy")
    image = image_settings()
    keyless = compose_container(network, "raft-0", services["raft-0"])
    del keyless.environment["RAFT_TLS"]
    output = keyless.fail(*image["ENTRYPOINT"], *image["CMD"])
    assert " key " in output and "RAFT_TLS" in output, output

    step("Compose: three containers become healthy")
    nodes = compose_up(network, services)
    nodes["raft-0"].exec("app", "put", "greeting", "hello")

    step("Compose: the README's request works")
    home = network.volume("home")
    machine = Container(network, "machine", {"/home": (home, "rw")}, "/home")
    machine.environment = {"HOME": "/home"}
    ((*_, source, target),) = from_readme("docker compose -f deploy/compose.yaml cp")
    name, path = source.split(":")
    (home / target).write_text(nodes[name].exec("cat", path))
    (request,) = from_readme("curl")

    def assert_request_works():
        # This stands in for the published port. curl still checks the certificate against the name in the URL.
        _, outer, inner = services[name]["ports"][0].split(":")
        (home / ".curlrc").write_text(f"connect-to = localhost:{outer}:{nodes[name].ip}:{inner}\n")
        assert len(json.loads(machine.exec(*request))["members"]) == 3

    assert_request_works()

    step("Compose: a second `up` keeps the key and the data")
    for node in nodes.values():
        node.stop(WAIT_MAX)
    nodes = compose_up(network, services)
    assert_request_works()
    assert nodes["raft-1"].exec("app", "get", "greeting").strip() == "hello"

    step("Compose: a stranger gets nothing")
    assert_refuses_strangers(network, nodes["raft-0"])
    for node in nodes.values():
        node.stop(WAIT_MAX)


def check_systemd(network):
    step("systemd: three nodes report that they are ready")
    unit = dict(re.findall(r"^(\w+)=(.*)", (DEPLOY / "raft.service").read_text(), re.M))
    assert unit["User"] == "raft"
    home, etc, nodes = network.folder("home"), network.folder("etc"), []
    shutil.copy(DEPLOY / "raft.toml", home)
    installer = Container(network, "installer", {"/home": (home, "rw"), "/etc/raft": (etc, "rw")}, "/home")
    for command in [from_readme("raftctl key")[0], *from_readme("install -D")]:
        installer.exec(*command, user=0)
    for name in ["raft-0", "raft-1", "raft-2"]:
        mounts = {f"/var/lib/{state}": (network.volume(f"{name}/{state}"), "rw") for state in unit["StateDirectory"].split()}
        node = Container(network, name, {**mounts, "/etc/raft": (etc, "ro"), "/run": (network.folder("run"), "ro")})
        manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        manager.bind(str(network.folder("run") / name))
        (network.folder("run") / name).chmod(0o777)
        manager.settimeout(WAIT_MAX)
        node.environment = {"NOTIFY_SOCKET": f"/run/{name}"}
        node.start(shlex.split(unit["ExecStart"]))
        nodes.append((node, manager))
    node.exec(*from_readme("raftctl init --config")[0], user=0)
    for node, manager in nodes:
        assert manager.recv(100) == b"READY=1"

    step("systemd: root can ask the cluster, but a stranger and another user get nothing")
    first, _ = nodes[0]
    (status,) = from_readme("raftctl status --config")
    wait_until("root gets the status", lambda: subprocess.run(first.inside(status, 0), capture_output=True).returncode == 0)
    assert_refuses_strangers(network, first)
    if RAFT:
        output = first.fail(*status, user=RAFT + 1)
        assert "cluster.key" in output and "denied" in output, output

    step("systemd: the nodes report that they stop")
    for node, manager in nodes:
        node.stop(int(unit["TimeoutStopSec"]))
        assert manager.recv(100) == b"STOPPING=1"


def main(built, scratch):
    # The containers' user must be able to read the files that this script writes.
    os.umask(0o022)
    programs = scratch / "programs"
    programs.mkdir()
    for program in ["kv-example", "raftctl"]:
        shutil.copy(built / program, programs)
        (programs / program).chmod(0o755)
    (programs / "app").symlink_to("kv-example")

    def run_check(number, check):
        network = Network(number, programs, scratch / check.__name__)
        try:
            check(network)
        except Exception:
            for container in network.containers[-5:]:
                print(f"\n{container.name}:", *container.log.read_text().splitlines()[-15:], sep="\n")
            raise

    checks = [check_kubernetes, check_compose, check_systemd]
    with ThreadPoolExecutor(len(checks)) as threads:
        list(threads.map(run_check, range(len(checks)), checks))
    step("passed")


if __name__ == "__main__":
    main(*(Path(argument).resolve() for argument in sys.argv[1:]))
