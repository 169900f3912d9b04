#!/usr/bin/env python3
"""Takes a cluster through its life under the Kubernetes operator, while a client writes and verifies objects.

    tools/kubernetes/cluster.sh tools/kubernetes/test_operator.py STRIA STRIA_OPERATOR

The operator runs as a pod, from the published manifests. During each step it is killed with SIGKILL whenever it has
done something of a new kind. Throughout, the test checks that it stops only one host at a time, and that it deletes a
volume claim only after the cluster has removed its host.
"""

import base64
import contextlib
import http.client
import json
import os
import random
import re
import shutil
import signal
import ssl
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path

TOP = Path(__file__).resolve().parents[2]
DEPLOY = TOP / "cluster/operator/deploy"
WORK = Path(os.environ["CLUSTER_DIR"])
NAMESPACE = "storage"
TIMEOUT_S = 600
HOST_LABEL = "stria.dev/host"
SPEC = {
    "image": "stria:latest",
    "storage": {"size": "1Gi"},
    "antiAffinity": "Preferred",
    "finalizeUpgrade": "Hold",
    "options": {"cores": 1, "pin": False, "memory": "256M", "pg-count": 16},
    "setup": {"bucket": [{"name": "load", "public": "read-write", "encryption": True}]},
}

failures = []
started_at = time.monotonic()


def say(text):
    print(f"{time.monotonic() - started_at:5.0f} s  {text}", flush=True)


def run(*command, text=None):
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=TIMEOUT_S)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(map(str, command))}: {done.stderr}")
    return done.stdout


def kubectl(*arguments, text=None):
    return run("kubectl", "--namespace", NAMESPACE, *arguments, text=text)


def get(*arguments):
    return json.loads(kubectl("get", *arguments, "--output", "json"))


def in_background(work):
    def guarded():
        try:
            work()
        except Exception:
            failures.append(traceback.format_exc())

    threading.Thread(target=guarded, daemon=True).start()


def wait_for(what, condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        assert not failures, failures[0]
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(1)
    return result


def kill(is_wanted):
    """Sends SIGKILL to the processes of this PID namespace whose command and variables match, and counts them."""
    count = 0
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            command, variables = ((process / name).read_bytes().split(b"\0") for name in ["cmdline", "environ"])
            if is_wanted(command, variables):
                os.kill(int(process.name), signal.SIGKILL)
                count += 1
    return count


def is_ready(pod):
    conditions = pod["status"].get("conditions", [])
    is_healthy = any(it["type"] == "Ready" and it["status"] == "True" for it in conditions)
    return is_healthy and "deletionTimestamp" not in pod["metadata"]


def host_of(resource):
    return int(resource["metadata"]["labels"][HOST_LABEL])


def admin(method, path):
    """Sends a request to the first host that responds. The operator takes no part in it."""
    secret = {key: base64.b64decode(value).decode() for key, value in get("secret", "stria")["data"].items()}
    user = f"{secret['root-access-key']}:{secret['root-secret-key']}"

    def ask():
        for pod in filter(is_ready, get("pods")["items"]):
            signing = ["--aws-sigv4", "aws:amz:us-east-1:stria", "--user", user]
            signing += ["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
            with contextlib.suppress(RuntimeError):
                url = f"http://{pod['status']['podIP']}:8080{path}"
                return run("curl", "--silent", "--fail", "--max-time", "20", "--request", method, *signing, url)

    return wait_for(path, ask)


def host_states():
    return {it["drive_id"]: it["state"] for it in json.loads(admin("GET", "/cluster/membership"))["drives"]}


def volume_of(host):
    return WORK / "volumes" / get("pvc", f"stria-{host}")["spec"]["volumeName"]


def conditions():
    """Returns the conditions that refer to the current generation of the resource."""
    cluster = get("stria", "stria")
    found = cluster.get("status", {}).get("conditions", [])
    return {it["type"]: it for it in found if it["observedGeneration"] == cluster["metadata"]["generation"]}


def has_condition(kind, status, reason):
    found = conditions().get(kind, {})
    return (found.get("status"), found.get("reason")) == (status, reason)


def create(name="stria", **changes):
    cluster = {"apiVersion": "stria.dev/v1alpha1", "kind": "StriaCluster", "metadata": {"name": name}}
    kubectl("create", "--filename", "-", text=json.dumps({**cluster, "spec": {**SPEC, **changes}}))


def change(**fields):
    kubectl("patch", "stria", "stria", "--type", "merge", "--patch", json.dumps({"spec": fields}))
    SPEC.update(fields)


class Load:
    """Writes objects through the Service, and reads acknowledged ones back. Failed requests are only counted."""

    def __init__(self):
        self.acknowledged = []
        self.failed_requests = 0
        self.trust = None
        self.is_running = threading.Event()

    @staticmethod
    def body_of(key):
        source = random.Random(key)
        return source.randbytes(source.choice([100, 4_000, 60_000, 300_000]))

    def request(self, method, key, body=None):
        host = f"stria.{NAMESPACE}.svc.cluster.local"
        if self.trust:
            connection = http.client.HTTPSConnection(host, 9000, timeout=20, context=self.trust)
        else:
            connection = http.client.HTTPConnection(host, 9000, timeout=20)
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            connection.request(method, f"/load/{key}", body)
            response = connection.getresponse()
            if response.status < 500:
                return response.status, response.read()
        self.failed_requests += 1
        return None, None

    def verify(self, key):
        status, body = self.request("GET", key)
        assert status is None or (status, body) == (200, self.body_of(key)), f"object {key}: {status} {body[:200]}"
        return status is not None

    def run(self):
        for key in range(10**9):
            self.is_running.wait()
            if self.request("PUT", key, self.body_of(key))[0] == 200:
                self.acknowledged.append(key)
            if self.acknowledged:
                self.verify(random.choice(self.acknowledged))
            time.sleep(0.2)

    def verify_all(self, start=0):
        keys = list(self.acknowledged)
        for key in keys[start:]:
            wait_for(f"object {key}", lambda: self.verify(key))
        return len(keys)


class Auditor:
    """Follows every change of the pods and the claims."""

    def __init__(self):
        self.ready_pods = set()
        self.stopped_hosts = set()
        self.stops = []
        self.deleted_claims = set()
        self.expects_shutdown = False
        self.claims_deleted_by_test = set()
        in_background(lambda: self.watch("pods", self.on_pod))
        in_background(lambda: self.watch("persistentvolumeclaims", self.on_claim))

    @staticmethod
    def watch(kind, handle):
        path = f"/api/v1/namespaces/{NAMESPACE}/{kind}?watch=true&timeoutSeconds=86400"
        for line in subprocess.Popen(["kubectl", "get", "--raw", path], stdout=subprocess.PIPE).stdout:
            event = json.loads(line)
            handle(event["object"], event["type"] == "DELETED" or "deletionTimestamp" in event["object"]["metadata"])
        raise RuntimeError(f"the watch of {kind} has ended")

    def on_pod(self, pod, is_deleted):
        if HOST_LABEL not in pod["metadata"].get("labels", {}):
            return
        uid, host = pod["metadata"]["uid"], host_of(pod)
        if is_ready(pod) and not is_deleted:
            self.ready_pods.add(uid)
            self.stopped_hosts.discard(host)
        elif is_deleted and uid in self.ready_pods and not self.expects_shutdown:
            self.ready_pods.remove(uid)
            others = self.stopped_hosts - self.deleted_claims
            assert not others, f"host {host} was stopped while {others} was down"
            self.stopped_hosts.add(host)
            self.stops.append(host)

    def on_claim(self, claim, is_deleted):
        host = host_of(claim)
        if is_deleted and host not in self.deleted_claims:
            self.deleted_claims.add(host)
            if host not in self.claims_deleted_by_test:
                assert host_states()[host] == "removed", f"the claim of host {host} was deleted with its data"


class Killer:
    """Follows the operator's log, and kills it after the first action of each kind in a step."""

    def __init__(self):
        self.is_armed = False
        self.killed_after = []
        in_background(self.run)

    def run(self):
        offsets = {}
        while True:
            for log in WORK.glob("pods/stria-operator_*/operator/*.log"):
                with contextlib.suppress(FileNotFoundError), log.open() as lines:
                    lines.seek(offsets.get(log, 0))
                    text = lines.read()
                    offsets[log] = lines.tell()
                    self.on_log(text)
            time.sleep(0.02)

    def on_log(self, text):
        for line in text.splitlines():
            say("  operator: " + re.sub(r'^.*(reconcile: | stderr F )| namespace=.* cluster="stria"', "", line))
        reasons = [it for it in re.findall(r' reason="(\w+)"', text) if it not in ["Healthy", *self.killed_after]]
        if self.is_armed and reasons and kill(lambda command, _: command[0] == b"stria-operator"):
            self.killed_after.append(reasons[0])
            # The kubelet would wait longer before each restart.
            run("kubectl", "--namespace", "stria-operator", "delete", "pods", "--all", "--wait=false")


def install(server, operator):
    for package, binary in [("image", server), ("operator", operator)]:
        run("env", f"CARGO_TARGET_DIR={WORK}/target", TOP / "tools/packaging/build.sh", package, "--binary", binary)
    next_release = "FROM stria:latest\nENV STRIA_TEST_NEXT_RELEASE=this-store-is-disposable\n"
    run("docker", "build", "--tag", "stria:next", "-", text=next_release)
    run("docker", "tag", "stria-operator", "stria-operator:test")
    run("load-image", "stria:latest", "stria:next", "stria-operator:test")
    run("kubectl", "apply", "--filename", DEPLOY / "crd.yaml")
    run("kubectl", "wait", "--for", "condition=Established", "crd/striaclusters.stria.dev")
    manifests = re.sub(r"image: .*", "image: stria-operator:test", (DEPLOY / "operator.yaml").read_text())
    run("kubectl", "apply", "--filename", "-", text=manifests)
    run("kubectl", "create", "namespace", NAMESPACE)
    run("kubectl", "label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
    kubectl("create", "--dry-run=server", "--filename", DEPLOY / "example.yaml")


def assert_refused(expected, request):
    try:
        request()
    except RuntimeError as error:
        assert expected in str(error), error
    else:
        raise AssertionError(f"accepted instead of: {expected}")


class Scenario:
    def __init__(self):
        self.load, self.auditor, self.killer = Load(), Auditor(), Killer()
        self.kills = self.verified = 0
        in_background(self.load.run)

    def wait_until_ready(self, hosts):
        messages = set()

        def is_settled():
            if (message := conditions().get("Ready", {}).get("message")) and message not in messages:
                messages.add(message)
                say(f"  status: {message}")
            claims, pods = (sorted(map(host_of, get(kind)["items"])) for kind in ["pvc", "pods"])
            return claims == pods == hosts and has_condition("Ready", "True", "Healthy")

        wait_for(f"the hosts {hosts}", is_settled)
        assert sorted(host for host, state in host_states().items() if state != "removed") == hosts

    @contextlib.contextmanager
    def step(self, name, hosts):
        say(name)
        self.killer.killed_after, self.killer.is_armed, self.auditor.stops = [], True, []
        written, failed = len(self.load.acknowledged), self.load.failed_requests
        yield
        self.wait_until_ready(hosts)
        self.killer.is_armed = False
        assert self.killer.killed_after, "the operator was not killed"
        self.kills += len(self.killer.killed_after)
        self.load.is_running.set()
        wait_for("writes", lambda: len(self.load.acknowledged) >= written + 10)
        self.verified = self.load.verify_all()
        say(f"ok: killed after {', '.join(self.killer.killed_after)}; {self.verified} objects are intact")
        say(f"failed requests: {self.load.failed_requests - failed}")

    def delete_resource(self):
        self.load.is_running.clear()
        self.auditor.expects_shutdown = True
        kubectl("delete", "stria", "stria")
        wait_for("the end of all pods", lambda: not get("pods")["items"])
        self.auditor.expects_shutdown = False

    def create_three_hosts(self):
        assert_refused("greater than or equal to 3", lambda: create(hosts=2))
        assert_refused("the name must", lambda: create(name="a.b"))
        assert_refused("must be a size", lambda: create(storage={"size": "large"}))
        # The operator cannot parse this resource, and must still manage the other one.
        deep = json.loads('{"a":' * 130 + "1" + "}" * 130)
        create(name="deep", options=deep)
        with self.step("create three hosts", [1, 2, 3]):
            SPEC["imagePullPolicy"] = "Never"
            create()
        kubectl("delete", "stria", "deep")
        change(resources={"requests": {"memory": "2Gi"}, "limits": {"memory": "1Gi"}})
        wait_for("the refusal", lambda: "is invalid" in conditions().get("Progressing", {}).get("message", ""))
        assert not self.auditor.stops
        change(resources=None)

    def misspell_option(self):
        options = SPEC["options"]
        with self.step("misspell an option, and remove it again", [1, 2, 3]):
            change(options={**options, "regoin": "eu-1"})
            hint = "unknown option 'regoin'"
            wait_for("the server's error", lambda: hint in conditions().get("Ready", {}).get("message", ""))
            change(options={"regoin": None})
            SPEC["options"] = options
        assert self.auditor.stops == [3], self.auditor.stops

    def recreate_resource(self):
        with self.step("delete the resource, and create it on empty volumes and then on its own", [1, 2, 3]):
            secret, volumes = get("secret", "stria")["data"], [volume_of(host) for host in [1, 2, 3]]
            self.delete_resource()
            for volume in volumes:
                (volume / "stria").rename(volume / "hidden")
            create()
            for host in [1, 2, 3]:
                # A host that has met both others, and waits only for one that does not exist.
                def is_waiting():
                    with contextlib.suppress(RuntimeError):
                        return "missing=drive 4 " in kubectl("logs", f"stria-{host}")

                wait_for(f"host {host} to refuse to form a cluster", is_waiting)
            assert has_condition("Available", "False", "NoQuorum")
            self.delete_resource()
            for volume in volumes:
                shutil.rmtree(volume / "stria")
                (volume / "hidden").rename(volume / "stria")
            create()
        assert get("secret", "stria")["data"] == secret

    def upgrade(self):
        scale = ["kubectl", "--namespace", "stria-operator", "scale", "deployment", "stria-operator", "--replicas"]
        with self.step("upgrade, with two operators", [1, 2, 3]):
            run(*scale, "2")
            change(image="stria:next")
        run(*scale, "1")
        assert self.auditor.stops == [3, 2, 1], self.auditor.stops
        assert {pod["spec"]["containers"][0]["image"] for pod in get("pods")["items"]} == {"stria:next"}
        wait_for("the hold", lambda: has_condition("UpgradeFinalized", "False", "Held"))
        with self.step("finalize the upgrade", [1, 2, 3]):
            change(finalizeUpgrade="Immediately")
            wait_for("the finalization", lambda: has_condition("UpgradeFinalized", "True", "Complete"))

    def grow(self):
        with self.step("grow to four hosts", [1, 2, 3, 4]):
            kubectl("scale", "stria", "stria", "--replicas", "4")
            wait_for("rebalancing", lambda: has_condition("Degraded", "False", "Redundant") and 4 in host_states())
        wait_for("data on host 4", lambda: json.loads(admin("GET", "/cluster/nodes/4"))["pgs"] > 0)
        assert not self.auditor.stops

    def shrink(self):
        with self.step("shrink to three hosts", [1, 2, 3]):
            # The pause keeps the data on the host, whose pod and claim must then outlast a killed operator.
            admin("POST", "/cluster/maintenance/enable")
            change(hosts=3)
            wait_for("the drain", lambda: "is paused" in conditions().get("Progressing", {}).get("message", ""))
            assert host_states()[4] == "leaving" and not self.auditor.stops and not self.auditor.deleted_claims
            slices = get("endpointslices", "--selector", "kubernetes.io/service-name=stria")["items"]
            served = sorted(endpoint["targetRef"]["name"] for it in slices for endpoint in it["endpoints"])
            assert served == ["stria-1", "stria-2", "stria-3"], served
            admin("POST", "/cluster/maintenance/disable")

    def lose_volumes(self):
        with self.step("lose the contents of a volume", [1, 3, 5]):
            volume = volume_of(2)
            (volume / "stria").rename(WORK / "volumes/lost")
            assert kill(lambda command, variables: command[0] == b"stria" and b"STRIA_NODE_ID=2" in variables)
        assert self.auditor.stops == [2], self.auditor.stops
        with self.step("lose a volume claim with its pod", [3, 5, 6]):
            self.auditor.claims_deleted_by_test.add(1)
            kubectl("delete", "pvc/stria-1", "pod/stria-1")
        assert self.auditor.deleted_claims == {1, 2, 4}

    def enable_tls(self):
        name = f"stria.{NAMESPACE}.svc.cluster.local"
        files = ["-keyout", WORK / "stria.key", "-out", WORK / "stria.crt"]
        names = ["-subj", "/CN=stria", "-addext", f"subjectAltName=DNS:{name}"]
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", *names, *files)
        kubectl("create", "secret", "tls", "tls", "--key", WORK / "stria.key", "--cert", WORK / "stria.crt")
        with self.step("enable TLS", [3, 5, 6]):
            self.load.trust = ssl.create_default_context(cafile=WORK / "stria.crt")
            change(tlsSecret="tls")
        assert self.auditor.stops == [6, 5, 3], self.auditor.stops

    def recover_from_disaster(self):
        """Runs the commands of the guide, with host 3 as the survivor."""
        guide = (TOP / "docs/how-to/deploy-kubernetes.md").read_text().split("### Recover from a disaster")[1]
        guide = guide.replace("-n stria ", f"-n {NAMESPACE} ").replace("stria-1", "stria-3").replace('"2,3"', '"5,6"')
        pause, recover = re.findall(r"```sh\n(.*?)```", guide, flags=re.DOTALL)[:2]
        self.load.is_running.clear()
        with self.step("lose two of three volumes, and recover by the guide", [3, 7, 8]):
            self.auditor.expects_shutdown = True
            self.auditor.claims_deleted_by_test |= {5, 6}
            change(paused=True)
            wait_for("the pause", lambda: has_condition("Ready", "False", "Paused"))
            kubectl("delete", "pvc/stria-5", "pod/stria-5", "pvc/stria-6", "pod/stria-6")
            say(run("bash", "-ec", f"cd {WORK}\n{pause}{recover}"))
            change(paused=False)
            wait_for("three hosts", lambda: get("stria", "stria")["status"]["hostsUp"] == 3)
            kubectl("exec", "stria-3", "--", "stria", "cluster", "recover", "--resume")

    def run(self):
        self.create_three_hosts()
        self.misspell_option()
        self.recreate_resource()
        self.upgrade()
        self.grow()
        self.shrink()
        self.lose_volumes()
        self.enable_tls()
        self.recover_from_disaster()
        self.load.is_running.clear()
        self.verified = self.load.verify_all(start=self.verified)
        reasons = {event["reason"] for event in get("events")["items"]}
        assert "VolumeLost" in reasons, reasons
        assert not failures, failures[0]
        print(kubectl("get", "stria"), end="")
        print(f"{self.verified} objects verified, {self.load.failed_requests} requests failed, {self.kills} kills")


def main():
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    install(*sys.argv[1:])
    try:
        Scenario().run()
    except BaseException:
        print(run("kubectl", "get", "pods,pvc,pdb", "--all-namespaces"), kubectl("get", "stria", "--output", "yaml"))
        raise


if __name__ == "__main__":
    main()
