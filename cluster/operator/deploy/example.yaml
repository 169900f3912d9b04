# Three hosts on three machines. `kubectl explain striacluster.spec` describes all fields.
apiVersion: stria.dev/v1alpha1
kind: StriaCluster
metadata:
  name: stria
spec:
  image: registry.example/stria:0.1.0
  hosts: 3
  storage:
    size: 100Gi
  # Pin the cores only if the kubelet gives the pod CPUs of its own.
  options: { cores: 2, memory: 1G, pin: false }
  resources:
    requests: { cpu: "1", memory: 1536Mi }
    limits: { memory: 2Gi }
  setup:
    bucket: [{ name: uploads }]
