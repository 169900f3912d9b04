"""Runs a third-party server for `stria-faults services`.

    python3 servers.py KIND DIRECTORY CACHE

Installs the server if it is missing (Debian packages need root; other downloads go to CACHE),
starts it on 127.0.0.1 and creates a destination. It then prints one line of JSON: the settings of
the remotes that lead there, one without and one with TLS where the server offers both. Each line
of input is a command, and is answered with one line of JSON:

    interrupt   kill the server and start it again; one that keeps no state on disk is frozen instead
    read        return all events that the destination holds

The server is killed when the input ends.
"""

import base64
import glob
import json
import os
import pwd
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

FIXTURES = Path(__file__).resolve().parent.parent / "e2e/fixtures/tls"
USER, PASSWORD = "stria", "secretsecret"
# stria-faults signs its requests to MinIO with the key of tools/harness.
S3_KEY, S3_SECRET = "e2e-root", "e2e-secret-of-the-test-server"
KAFKA, MOTO, MINIO = "4.4.0", "5.2.7", "2025.01.20.14.49.07"
OUTAGE_SECONDS = 3


def run(*words, **options):
    """Runs a command that must succeed, and returns its output."""
    words = [str(word) for word in words]
    return subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True, timeout=600, **options).stdout


def debian(*packages):
    status = subprocess.run(["dpkg-query", "-Wf", "${db:Status-Abbrev}\n", *packages], capture_output=True, text=True)
    if status.stdout.split() != ["ii"] * len(packages):
        run("apt-get", "update")
        environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
        run("apt-get", "install", "--yes", "--no-install-recommends", *packages, env=environment)


def retry(attempt):
    for _ in range(360):
        try:
            return attempt()
        except (OSError, subprocess.CalledProcessError) as error:
            failure = error
            time.sleep(0.5)
    raise failure


def free_ports(count):
    """Returns ports below the ephemeral range, which no client takes while the server is down."""
    ports = []
    for port in range(10_000 + os.getpid() % 1_900, 12_000):
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) != 0:
                ports.append(port)
        if len(ports) == count:
            return ports
    raise OSError("no free ports")


class Server:
    stop_signal = signal.SIGKILL
    is_durable = True

    def __init__(self, home, cache):
        self.home, self.cache, self.process, self.options = home, cache, None, {}
        self.port, self.tls_port, self.third_port = free_ports(3)
        self.certificate = shutil.copy(FIXTURES / "first.pem", home)
        self.key = shutil.copy(FIXTURES / "first.key", home)
        os.chmod(self.key, 0o600)

    def write(self, name, text):
        (self.home / name).write_text("\n".join(line.strip() for line in text.strip().splitlines()) + "\n")
        return self.home / name

    def remotes(self, form, tls_port=None):
        """Returns the settings of two remotes. `form` is their URL, with `{}` for the address."""
        plain = {"url": form.format(f"127.0.0.1:{self.port}"), "user": USER, "secret": PASSWORD}
        url = form.format(f"localhost:{tls_port or self.tls_port}")
        return [plain, {**plain, "url": url, "tls": True, "ca_pem": (FIXTURES / "authority.pem").read_text()}]

    def start(self):
        with open(self.home / "server.log", "a") as log:
            self.process = subprocess.Popen(
                [str(word) for word in self.command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.home,
                start_new_session=True,
                **self.options,
            )
        retry(self.probe)

    def probe(self):
        if self.process.poll() is not None:
            sys.exit(f"the server has exited; see {self.home}/server.log")
        socket.create_connection(("127.0.0.1", self.port)).close()

    def stop(self):
        if self.process and self.process.poll() is None:
            os.killpg(self.process.pid, self.stop_signal)
            self.process.wait()

    def interrupt(self):
        if self.is_durable:
            self.stop()
            time.sleep(OUTAGE_SECONDS)
            self.start()
        else:
            self.process.send_signal(signal.SIGSTOP)
            time.sleep(OUTAGE_SECONDS)
            self.process.send_signal(signal.SIGCONT)


class Redis(Server):
    def set_up(self):
        debian("redis-server")
        settings = f"""
            bind 127.0.0.1
            port {self.port}
            tls-port {self.tls_port}
            tls-cert-file {self.certificate}
            tls-key-file {self.key}
            tls-auth-clients no
            appendonly yes
            appendfsync always
            user default off
            user {USER} on >{PASSWORD} ~* +@all"""
        self.command = ["redis-server", self.write("redis.conf", settings)]
        self.start()
        return self.remotes("redis://{}/2?stream=events")

    def read(self):
        login = ["-p", self.port, "--user", USER, "--pass", PASSWORD, "--no-auth-warning", "-n", 2]
        return run("redis-cli", *login, "--raw", "XRANGE", "events", "-", "+").splitlines()[2::3]


class Postgres(Server):
    stop_signal = signal.SIGQUIT

    def set_up(self):
        if not glob.glob("/usr/lib/postgresql/*/bin/initdb"):
            debian("postgresql")
        self.programs = Path(max(glob.glob("/usr/lib/postgresql/*/bin/initdb"))).parent
        password = self.write("password", PASSWORD)
        if os.geteuid() == 0:
            # PostgreSQL refuses to run as root, and another user may be unable to enter the home
            # directory from above. It is therefore given a directory of its own.
            self.scratch = Path(run("mktemp", "-d").strip())
            password, self.key, self.certificate = (
                shutil.copy(file, self.scratch) for file in (password, self.key, self.certificate)
            )
            self.options = {"user": pwd.getpwnam("nobody").pw_uid}
            run("chown", "-R", "nobody", self.scratch)
        data = getattr(self, "scratch", self.home) / "data"
        login = ["-U", USER, "--auth", "scram-sha-256", "--pwfile", password]
        run(self.programs / "initdb", "-D", data, "--no-sync", "--no-locale", "-E", "UTF8", *login, **self.options)
        settings = ["ssl=on", f"ssl_cert_file={self.certificate}", f"ssl_key_file={self.key}"]
        settings += ["listen_addresses=127.0.0.1", "unix_socket_directories=", f"port={self.port}"]
        self.command = [self.programs / "postgres", "-D", data, *(f"--{setting}" for setting in settings)]
        self.start()
        retry(lambda: self.query("SELECT 1"))
        return self.remotes("postgres://{}/postgres?table=public.events", self.port)

    def query(self, sql):
        return run(self.programs / "psql", "-Atc", sql, f"postgres://{USER}:{PASSWORD}@127.0.0.1:{self.port}/postgres")

    def read(self):
        return self.query("SELECT event FROM events").splitlines()


class JetStream(Server):
    query = "?jetstream"

    def set_up(self):
        debian("nats-server")
        settings = f"""
            listen: "127.0.0.1:{self.port}"
            jetstream {{ store_dir: "{self.home}" }}
            authorization {{ user: {USER}, password: {PASSWORD} }}
            tls {{ cert_file: "{self.certificate}", key_file: "{self.key}" }}
            allow_non_tls: true"""
        self.command = ["/usr/sbin/nats-server", "--config", self.write("nats.conf", settings)]
        self.start()
        self.session()("$JS.API.STREAM.CREATE.events", {"name": "events", "subjects": ["s3.events"]})
        return self.remotes("nats://{}/s3.events" + self.query, self.port)

    def session(self):
        """Returns a function that sends a request to the JetStream API."""
        stream = socket.create_connection(("127.0.0.1", self.port), timeout=30).makefile("rwb")
        login = json.dumps({"user": USER, "pass": PASSWORD, "verbose": False})
        stream.write(f"CONNECT {login}\r\nSUB reply 1\r\n".encode())

        def request(subject, body):
            body = json.dumps(body)
            stream.write(f"PUB {subject} reply {len(body)}\r\n{body}\r\n".encode())
            stream.flush()
            header = next(line for line in stream if line.startswith(b"MSG"))
            return json.loads(stream.read(int(header.split()[-1])))

        return request

    def read(self):
        request = self.session()
        last = request("$JS.API.STREAM.INFO.events", {})["state"]["last_seq"]
        found = (request("$JS.API.STREAM.MSG.GET.events", {"seq": seq}) for seq in range(1, last + 1))
        return [base64.b64decode(response["message"]["data"]) for response in found]


class Nats(JetStream):
    """Core NATS promises nothing across a restart. The stream only plays the subscriber."""

    query, is_durable = "", False


class Mosquitto(Server):
    # It saves its queues only when it is shut down.
    stop_signal = signal.SIGTERM

    def set_up(self):
        debian("mosquitto", "mosquitto-clients")
        run("mosquitto_passwd", "-b", "-c", self.home / "passwords", USER, PASSWORD)
        settings = f"""
            user {pwd.getpwuid(os.geteuid()).pw_name}
            password_file {self.home}/passwords
            persistence true
            persistence_location {self.home}/
            max_queued_messages 0
            listener {self.port} 127.0.0.1
            listener {self.tls_port} 127.0.0.1
            certfile {self.certificate}
            keyfile {self.key}"""
        self.command = ["/usr/sbin/mosquitto", "-c", self.write("mosquitto.conf", settings)]
        self.start()
        self.subscriber = ["mosquitto_sub", "-h", "127.0.0.1", "-p", str(self.port), "-u", USER, "-P", PASSWORD]
        self.subscriber += ["--id", "reader", "--disable-clean-session", "--qos", "1", "--topic", "s3/events"]
        run(*self.subscriber, "-E")
        return self.remotes("mqtt://{}/s3/events")

    def read(self):
        return subprocess.run([*self.subscriber, "-W", "10"], capture_output=True).stdout.splitlines()


class RabbitMq(Server):
    def set_up(self):
        debian("rabbitmq-server", "python3-pika")
        settings = f"""
            listeners.tcp.1 = 127.0.0.1:{self.port}
            listeners.ssl.1 = 127.0.0.1:{self.tls_port}
            ssl_options.certfile = {self.certificate}
            ssl_options.keyfile = {self.key}
            default_user = {USER}
            default_pass = {PASSWORD}"""
        variables = {
            "CONFIG_FILE": self.write("rabbitmq.conf", settings),
            "ENABLED_PLUGINS_FILE": self.write("plugins", "[]."),
            "MNESIA_BASE": self.home / "data",
            "LOG_BASE": self.home,
            "NODENAME": f"stria{self.port}@localhost",
            "DIST_PORT": self.third_port,
            "SERVER_ADDITIONAL_ERL_ARGS": "+sbwt none -kernel inet_dist_use_interface {127,0,0,1}",
        }
        environment = {f"RABBITMQ_{name}": str(value) for name, value in variables.items()}
        # With a port mapper of our own, the server starts none that would outlive it.
        environment |= {"HOME": str(self.home), "ERL_EPMD_PORT": str(free_ports(4)[3])}
        self.options = {"env": os.environ | environment}
        self.companion = subprocess.Popen(["epmd", "-address", "127.0.0.1"], **self.options)
        self.command = ["/usr/lib/rabbitmq/bin/rabbitmq-server"]
        self.start()
        self.client("channel.queue_declare('events', durable=True); channel.queue_bind('events', 'amq.direct', 's3')")
        return self.remotes("amqp://{}/%2f?exchange=amq.direct&routing_key=s3")

    def client(self, code):
        url = f"amqp://{USER}:{PASSWORD}@127.0.0.1:{self.port}/"
        program = f"import pika\nchannel = pika.BlockingConnection(pika.URLParameters('{url}')).channel()\n{code}"
        return run("/usr/bin/python3", "-c", program)

    def read(self):
        return self.client("while body := channel.basic_get('events', True)[2]: print(body.decode())").splitlines()


class Kafka(Server):
    def install(self):
        libraries = self.cache / f"kafka-{KAFKA}"
        if not (libraries / "installed").exists():
            coordinates = "<groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version>".format
            dependency = f"<dependency>{coordinates('org.apache.kafka', 'kafka_2.13', KAFKA)}</dependency>"
            project = f"<modelVersion>4.0.0</modelVersion>{coordinates('stria', 'kafka', 1)}"
            pom = self.write("pom.xml", f"<project>{project}<dependencies>{dependency}</dependencies></project>")
            run("mvn", "--quiet", "-f", pom, "dependency:copy-dependencies", f"-DoutputDirectory={libraries}")
            (libraries / "installed").touch()
        return ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-cp", f"{libraries}/*"]

    def set_up(self):
        debian("kcat")
        java = self.install()
        key = run("openssl", "pkcs8", "-topk8", "-nocrypt", "-in", self.key)
        module = "org.apache.kafka.common.security.plain.PlainLoginModule"
        listeners = f"PLAINTEXT://127.0.0.1:{self.port},SASL_SSL://127.0.0.1:{self.tls_port}"
        settings = f"""
            process.roles=broker,controller
            node.id=1
            controller.quorum.voters=1@127.0.0.1:{self.third_port}
            controller.listener.names=CONTROLLER
            listeners={listeners},CONTROLLER://127.0.0.1:{self.third_port}
            advertised.listeners={listeners}
            listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL,CONTROLLER:PLAINTEXT
            sasl.enabled.mechanisms=PLAIN
            listener.name.sasl_ssl.plain.sasl.jaas.config={module} required user_{USER}="{PASSWORD}";
            ssl.keystore.type=PEM
            ssl.keystore.location={self.write("keystore.pem", key + Path(self.certificate).read_text())}
            log.dirs={self.home}/data
            num.partitions=5"""
        settings = self.write("server.properties", settings)
        run(*java, "kafka.tools.StorageTool", "format", "-t", "c3RyaWEtbG9hZC1rYWZrYQ", "-c", settings)
        self.command = [*java, "kafka.Kafka", settings]
        self.start()
        self.kcat = ["kcat", "-b", f"127.0.0.1:{self.port}"]
        retry(lambda: run(*self.kcat, "-P", "-t", "events", input="{}\n"))
        plain, encrypted = self.remotes("kafka://{}/events")
        return [{"url": plain["url"]}, encrypted]

    def records(self, topic):
        lines = run(*self.kcat, "-C", "-t", topic, "-e", "-q", "-f", r"%p\t%k\t%s\n").splitlines()
        return [fields for fields in (line.split("\t") for line in lines) if fields[1]]

    def read(self):
        records = self.records("events")
        keys = "".join(f"{key}\t-\n" for _, key, _ in records)
        run(*self.kcat, "-P", "-t", "reference", "-K", r"\t", "-X", "partitioner=murmur2", input=keys)
        placed = lambda records: {(partition, key) for partition, key, _ in records}
        if placed(records) != placed(self.records("reference")):
            sys.exit("keys are in other partitions than Kafka's own partitioner chooses")
        return [value for _, _, value in records]


class Moto(Server):
    """SQS, a FIFO queue, and an SNS topic that feeds the first queue."""

    is_durable = False

    def set_up(self):
        self.programs = self.cache / f"moto-{MOTO}/bin"
        if not (self.programs / "moto_server").exists():
            run(sys.executable, "-m", "venv", self.programs.parent)
            run(self.programs / "pip", "install", "--quiet", f"moto[sqs,sns]=={MOTO}", "flask", "flask-cors")
        self.command = [self.programs / "moto_server", "--host", "127.0.0.1", "--port", self.port]
        self.start()
        self.client("""
sqs.create_queue(QueueName='events.fifo', Attributes={'FifoQueue': 'true'})
sqs.create_queue(QueueName='events')
topic, queue = sns.create_topic(Name='events')['TopicArn'], 'arn:aws:sqs:eu-west-1:123456789012:events'
sns.subscribe(TopicArn=topic, Protocol='sqs', Endpoint=queue, Attributes={'RawMessageDelivery': 'true'})""")
        forms = ["sqs+http://{}/123456789012/events", "sqs+http://{}/123456789012/events.fifo"]
        forms += ["sns+http://{}/arn:aws:sns:eu-west-1:123456789012:events"]
        return [self.remotes(form)[0] | {"region": "eu-west-1"} for form in forms]

    def client(self, code):
        settings = f"'eu-west-1', endpoint_url='http://127.0.0.1:{self.port}'"
        clients = f"sqs, sns = (boto3.Session('a', 'b').client(name, {settings}) for name in ('sqs', 'sns'))"
        return run(self.programs / "python", "-c", f"import boto3\n{clients}\n{code}")

    def read(self):
        return self.client("""
for url in sqs.list_queues()['QueueUrls']:
    while messages := sqs.receive_message(QueueUrl=url, MaxNumberOfMessages=10).get('Messages'):
        print(*(message['Body'] for message in messages), sep='\\n')
        handles = [{'Id': m['MessageId'], 'ReceiptHandle': m['ReceiptHandle']} for m in messages]
        sqs.delete_message_batch(QueueUrl=url, Entries=handles)""").splitlines()


class Minio(Server):
    def set_up(self):
        program = shutil.which("minio") or self.cache / "minio/bin/minio"
        if not os.path.exists(program):
            run("micromamba", "create", "-y", "-p", self.cache / "minio", "-c", "conda-forge", f"minio-server={MINIO}")
        settings = {"MINIO_ROOT_USER": S3_KEY, "MINIO_ROOT_PASSWORD": S3_SECRET, "MINIO_BROWSER": "off"}
        self.options = {"env": os.environ | settings | {"MINIO_UPDATE": "off"}}
        self.command = [program, "server", "--address", f"127.0.0.1:{self.port}", self.home / "data"]
        self.start()
        return [self.remotes("s3+http://{}")[0] | {"user": S3_KEY, "secret": S3_SECRET}]


KINDS = {
    "amqp": RabbitMq,
    "aws": Moto,
    "jetstream": JetStream,
    "kafka": Kafka,
    "minio": Minio,
    "mqtt": Mosquitto,
    "nats": Nats,
    "postgres": Postgres,
    "redis": Redis,
}


def main(kind, home, cache):
    home, cache = Path(home).resolve(), Path(cache).resolve()
    for folder in home, cache:
        folder.mkdir(parents=True, exist_ok=True)
    server = KINDS[kind](home, cache)
    try:
        print(json.dumps(server.set_up()), flush=True)
        for line in sys.stdin:
            result = [json.loads(event) for event in server.read()] if line == "read\n" else server.interrupt()
            print(json.dumps(result), flush=True)
    finally:
        server.stop()
        if hasattr(server, "companion"):
            server.companion.kill()
        if hasattr(server, "scratch"):
            shutil.rmtree(server.scratch)


if __name__ == "__main__":
    main(*sys.argv[1:])
