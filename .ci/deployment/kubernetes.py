"""Runs a StatefulSet as its controller and the kubelet would, but without their pauses."""

import http.client
import os
import re
import shutil
from concurrent.futures import ThreadPoolExecutor

from containers import RAFT, Container, wait_until

NAMESPACE = "default"


class Secret:
    """A volume with the layout of the kubelet: each file is a link through `..data`, which a change replaces."""

    def __init__(self, folder, mode):
        self.folder, self.mode, self.changes = folder, mode, 0

    def write(self, name, text):
        self.changes += 1
        data = self.folder / f"..{self.changes}"
        data.mkdir()
        (data / name).write_text(text)
        (data / name).chmod(self.mode)
        # The owner is root, and the group is the pod's `fsGroup`.
        os.chown(data / name, 0, RAFT)
        (self.folder / "..data_tmp").symlink_to(data.name)
        (self.folder / "..data_tmp").replace(self.folder / "..data")
        if self.changes == 1:
            (self.folder / name).symlink_to(f"..data/{name}")
        else:
            shutil.rmtree(self.folder / f"..{self.changes - 1}")


class Pod(Container):
    def __init__(self, statefulset, ordinal):
        network, spec = statefulset.network, statefulset.spec
        self.template = spec["template"]["spec"]
        (self.container,) = self.template["containers"]
        name = f"{statefulset.name}-{ordinal}"
        volumes = {}
        for claim in spec["volumeClaimTemplates"]:
            claim = claim["metadata"]["name"]
            volumes[claim] = network.volume(f"{claim}-{name}")
            network.folder(f"{claim}-{name}/lost+found").chmod(0o700)
        for volume in self.template["volumes"]:
            secret = volume.get("secret", {}).get("secretName")
            volumes[volume["name"]] = statefulset.secrets[secret].folder if secret else network.volume(f"empty/{name}")
        assert not any("subPath" in mount for mount in self.container["volumeMounts"]), "a file would stay old"
        mounts = {
            mount["mountPath"]: (volumes[mount["name"]], "ro" if mount.get("readOnly") else "rw")
            for mount in self.container["volumeMounts"]
        }
        super().__init__(network, f"{name}.{spec['serviceName']}.{NAMESPACE}.svc.cluster.local", mounts)
        self.environment = dict(statefulset.image["ENV"])
        for init in self.template["initContainers"]:
            self.exec(*init["command"])
        fields, own = {"metadata.name": name, "metadata.namespace": NAMESPACE}, {}

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda found: own.get(found[1], found[0]), text)

        for variable in self.container["env"]:
            field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            own[variable["name"]] = fields[field] if field else expand(variable["value"])
        self.environment.update(own)
        command = self.container.get("command", statefulset.image["ENTRYPOINT"]) + self.container["args"]
        self.start([expand(word) for word in command])

    def port(self, name):
        return {port["name"]: port["containerPort"] for port in self.container["ports"]}[name]

    def passes(self, kind):
        self.assert_runs()
        probe = self.container[f"{kind}Probe"]
        connection = http.client.HTTPConnection(self.ip, self.port(probe["httpGet"]["port"]), probe["timeoutSeconds"])
        try:
            connection.request("GET", probe["httpGet"]["path"], headers={"User-Agent": "kube-probe/1.30", "Accept": "*/*"})
            return 200 <= connection.getresponse().status < 400
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()

    def wait_for(self, *kinds):
        for kind in kinds:
            wait_until(f"{self.host_name} passes its {kind} probe", lambda: self.passes(kind))

    def delete(self):
        hook = self.container["lifecycle"]["preStop"]
        if "exec" in hook:
            self.exec(*hook["exec"]["command"])
        self.stop(self.template["terminationGracePeriodSeconds"])


class StatefulSet:
    """`secrets` maps names to objects of `Secret`. `image` has the settings of the Dockerfile."""

    def __init__(self, network, name, secrets, image):
        self.network, self.name, self.secrets, self.image = network, name, secrets, image
        self.spec, self.pods = None, []

    def apply(self, spec):
        """Creates and deletes pods at once. `roll` updates the others."""
        assert spec["podManagementPolicy"] == "Parallel", "the first pod would wait for ever"
        # Kubernetes does not fill in `rollingUpdate` if `type` is given. Without it, the controller goes by
        # its count of old pods, and creates a deleted pod with a low number from the old template again.
        partition = spec["updateStrategy"].get("rollingUpdate", {}).get("partition")
        assert partition == 0, "a deleted pod could return with the old template"
        self.spec = spec
        with ThreadPoolExecutor() as threads:
            list(threads.map(Pod.delete, self.pods[spec["replicas"] :]))
        del self.pods[spec["replicas"] :]
        while len(self.pods) < spec["replicas"]:
            self.pods.append(Pod(self, len(self.pods)))

    def roll(self, while_down):
        """Replaces the pods of other templates from the last to the first, and waits for each pod."""
        for ordinal in reversed(range(len(self.pods))):
            if self.pods[ordinal].template != self.spec["template"]["spec"]:
                self.replace(ordinal, while_down)
            self.pods[ordinal].wait_for("startup", "liveness", "readiness")

    def replace(self, ordinal, while_down):
        self.pods.pop(ordinal).delete()
        while_down()
        self.pods.insert(ordinal, Pod(self, ordinal))

    def delete_claims(self, ordinal):
        for claim in self.spec["volumeClaimTemplates"]:
            shutil.rmtree(self.network.folder(f"{claim['metadata']['name']}-{self.name}-{ordinal}"))
