# The operator, for the clusters of all namespaces. Apply crd.yaml first.
#
# To confine it to one namespace, set WATCH_NAMESPACE, and replace the ClusterRoleBinding with a RoleBinding there.
apiVersion: v1
kind: Namespace
metadata:
  name: stria-operator
  labels: { pod-security.kubernetes.io/enforce: restricted }
---
apiVersion: v1
kind: ServiceAccount
metadata: { name: stria-operator, namespace: stria-operator }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: stria-operator }
rules:
  - { apiGroups: [stria.dev], resources: [striaclusters], verbs: [get, list, watch] }
  - { apiGroups: [stria.dev], resources: [striaclusters/status], verbs: [patch] }
  - { apiGroups: [""], resources: [pods], verbs: [list, watch, create, patch, delete] }
  - { apiGroups: [""], resources: [pods/eviction], verbs: [create] }
  # The server issues join tokens only to commands in its own container.
  - { apiGroups: [""], resources: [pods/exec], verbs: [get, create] }
  - { apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list, watch, create, patch, delete] }
  - { apiGroups: [""], resources: [secrets], verbs: [get, create, update] }
  # Setting the owner of an existing object needs the right to delete it.
  - { apiGroups: [""], resources: [services], verbs: [get, create, patch, delete] }
  - { apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [get, create, patch, delete] }
  - { apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [get, create, patch, delete] }
  - { apiGroups: [events.k8s.io], resources: [events], verbs: [create, patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: stria-operator }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: stria-operator }
subjects: [{ kind: ServiceAccount, name: stria-operator, namespace: stria-operator }]
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: stria-operator, namespace: stria-operator }
spec:
  # A second instance is safe, but of no use.
  replicas: 1
  selector:
    matchLabels: { app.kubernetes.io/name: stria-operator }
  template:
    metadata:
      labels: { app.kubernetes.io/name: stria-operator }
    spec:
      serviceAccountName: stria-operator
      securityContext:
        runAsNonRoot: true
        seccompProfile: { type: RuntimeDefault }
      # No pod of a cluster is created while the operator is away, so it leaves a failed machine early.
      tolerations:
        - { key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30 }
        - { key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30 }
      containers:
        - name: operator
          image: registry.example/stria-operator:0.1.0
          env: [{ name: WATCH_NAMESPACE, value: "" }]
          resources:
            requests: { cpu: 10m, memory: 64Mi }
            limits: { memory: 256Mi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
