# Generated from src/resource.rs; do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: striaclusters.stria.dev
spec:
  group: stria.dev
  names:
    kind: StriaCluster
    plural: striaclusters
    shortNames:
    - stria
    singular: striacluster
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - jsonPath: .status.hosts
      name: Hosts
      type: integer
    - jsonPath: .status.hostsUp
      name: Up
      type: integer
    - jsonPath: .status.hostsUpdated
      name: Updated
      type: integer
    - jsonPath: .status.conditions[?(@.type=='Ready')].status
      name: Ready
      type: string
    - jsonPath: .status.conditions[?(@.type=='Ready')].reason
      name: Reason
      type: string
    - jsonPath: .spec.image
      name: Image
      priority: 1
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v1alpha1
    schema:
      openAPIV3Schema:
        description: A cluster of the object store Stria.
        properties:
          spec:
            description: The desired state of a cluster.
            properties:
              antiAffinity:
                default: Required
                description: >-
                  Required puts every host on its own machine. Preferred lets hosts share one,
                  for tests.
                enum:
                - Required
                - Preferred
                type: string
              env:
                description: Further variables of the container, such as secret options from `valueFrom`.
                items:
                  properties:
                    name:
                      type: string
                    value:
                      type: string
                    valueFrom:
                      properties:
                        configMapKeyRef:
                          properties:
                            key:
                              type: string
                            name:
                              type: string
                            optional:
                              type: boolean
                          required:
                          - key
                          - name
                          type: object
                        fieldRef:
                          properties:
                            apiVersion:
                              type: string
                            fieldPath:
                              type: string
                          required:
                          - fieldPath
                          type: object
                        resourceFieldRef:
                          properties:
                            containerName:
                              type: string
                            divisor:
                              nullable: true
                              x-kubernetes-int-or-string: true
                            resource:
                              type: string
                          required:
                          - resource
                          type: object
                        secretKeyRef:
                          properties:
                            key:
                              type: string
                            name:
                              type: string
                            optional:
                              type: boolean
                          required:
                          - key
                          - name
                          type: object
                      type: object
                  required:
                  - name
                  type: object
                nullable: true
                type: array
              existingSecret:
                description: |-
                  A Secret with the keys cluster-secret, root-access-key, root-secret-key and metrics-token.
                  By default the operator generates one with the name of the cluster.
                nullable: true
                type: string
              finalizeUpgrade:
                default: AfterOneDay
                description: |-
                  When an upgrade is finalized, which ends the possibility of a rollback: AfterOneDay, Hold
                  (not until this is changed to Immediately), or Immediately (once all hosts are upgraded).
                enum:
                - AfterOneDay
                - Hold
                - Immediately
                type: string
              hosts:
                default: 3
                description: The number of hosts. Each has one pod and one volume.
                format: uint16
                maximum: 250.0
                minimum: 3.0
                type: integer
              image:
                description: The image of the server. A change upgrades one host at a time.
                minLength: 1
                type: string
              imagePullPolicy:
                default: IfNotPresent
                description: When the image is pulled.
                enum:
                - Always
                - IfNotPresent
                - Never
                nullable: true
                type: string
              imagePullSecrets:
                description: Secrets with the credentials of the image's registry.
                items:
                  properties:
                    name:
                      type: string
                  required:
                  - name
                  type: object
                nullable: true
                type: array
              networkPolicy:
                default: true
                description: Whether a NetworkPolicy admits only the cluster's own pods to the peer port.
                type: boolean
              nodeAffinity:
                description: The node affinity of the pods.
                nullable: true
                properties:
                  preferredDuringSchedulingIgnoredDuringExecution:
                    items:
                      properties:
                        preference:
                          properties:
                            matchExpressions:
                              items:
                                properties:
                                  key:
                                    type: string
                                  operator:
                                    type: string
                                  values:
                                    items:
                                      type: string
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                            matchFields:
                              items:
                                properties:
                                  key:
                                    type: string
                                  operator:
                                    type: string
                                  values:
                                    items:
                                      type: string
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                          type: object
                        weight:
                          format: int32
                          type: integer
                      required:
                      - preference
                      - weight
                      type: object
                    type: array
                  requiredDuringSchedulingIgnoredDuringExecution:
                    properties:
                      nodeSelectorTerms:
                        items:
                          properties:
                            matchExpressions:
                              items:
                                properties:
                                  key:
                                    type: string
                                  operator:
                                    type: string
                                  values:
                                    items:
                                      type: string
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                            matchFields:
                              items:
                                properties:
                                  key:
                                    type: string
                                  operator:
                                    type: string
                                  values:
                                    items:
                                      type: string
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                          type: object
                        type: array
                    required:
                    - nodeSelectorTerms
                    type: object
                type: object
              nodeSelector:
                additionalProperties:
                  type: string
                description: The labels of the machines on which hosts may run.
                nullable: true
                type: object
              options:
                default: {}
                description: Options of `stria serve`, without the dashes in front. A list repeats an option.
                type: object
                x-kubernetes-preserve-unknown-fields: true
              paused:
                default: false
                description: >-
                  Whether the operator only reports, and changes nothing. It then replaces no pod
                  either.
                type: boolean
              podAnnotations:
                additionalProperties:
                  type: string
                default: {}
                description: Annotations of the pods. A change restarts one host at a time.
                type: object
              podLabels:
                additionalProperties:
                  type: string
                default: {}
                description: Further labels of the pods.
                type: object
              podSecurityContext:
                description: |-
                  Replaces the security context of the pods, which by default run as user and group 9000 with
                  the runtime's seccomp profile.
                nullable: true
                properties:
                  appArmorProfile:
                    properties:
                      localhostProfile:
                        type: string
                      type:
                        type: string
                    required:
                    - type
                    type: object
                  fsGroup:
                    format: int64
                    type: integer
                  fsGroupChangePolicy:
                    type: string
                  runAsGroup:
                    format: int64
                    type: integer
                  runAsNonRoot:
                    type: boolean
                  runAsUser:
                    format: int64
                    type: integer
                  seLinuxChangePolicy:
                    type: string
                  seLinuxOptions:
                    properties:
                      level:
                        type: string
                      role:
                        type: string
                      type:
                        type: string
                      user:
                        type: string
                    type: object
                  seccompProfile:
                    properties:
                      localhostProfile:
                        type: string
                      type:
                        type: string
                    required:
                    - type
                    type: object
                  supplementalGroups:
                    items:
                      format: int64
                      type: integer
                    type: array
                  supplementalGroupsPolicy:
                    type: string
                  sysctls:
                    items:
                      properties:
                        name:
                          type: string
                        value:
                          type: string
                      required:
                      - name
                      - value
                      type: object
                    type: array
                  windowsOptions:
                    properties:
                      gmsaCredentialSpec:
                        type: string
                      gmsaCredentialSpecName:
                        type: string
                      hostProcess:
                        type: boolean
                      runAsUserName:
                        type: string
                    type: object
                type: object
              priorityClassName:
                description: The priority class of the pods.
                nullable: true
                type: string
              replace:
                default: []
                description: >-
                  The ids of hosts to replace with new ones. Ids that no longer exist have no
                  effect.
                items:
                  format: uint16
                  maximum: 65535.0
                  minimum: 0.0
                  type: integer
                type: array
              resources:
                description: >-
                  The resources of each host. The memory limit must leave room above the option
                  `memory`.
                nullable: true
                properties:
                  claims:
                    items:
                      properties:
                        name:
                          type: string
                        request:
                          type: string
                      required:
                      - name
                      type: object
                    type: array
                  limits:
                    additionalProperties:
                      x-kubernetes-int-or-string: true
                    type: object
                  requests:
                    additionalProperties:
                      x-kubernetes-int-or-string: true
                    type: object
                type: object
              service:
                default:
                  annotations: {}
                description: The Service of the S3 port.
                properties:
                  annotations:
                    additionalProperties:
                      type: string
                    default: {}
                    description: The annotations of the Service.
                    type: object
                  type:
                    default: ClusterIP
                    description: The type of the Service.
                    enum:
                    - ClusterIP
                    - NodePort
                    - LoadBalancer
                    nullable: true
                    type: string
                type: object
              serviceAccountName:
                description: A service account whose token the pods get. By default they get none.
                nullable: true
                type: string
              setup:
                default: {}
                description: Buckets, users, keys, policies and remotes, as in the configuration file.
                type: object
                x-kubernetes-preserve-unknown-fields: true
              setupSecret:
                description: A Secret whose keys appear as files in /secrets.
                nullable: true
                type: string
              storage:
                description: The volume of each host.
                properties:
                  size:
                    description: |-
                      The size, such as 100Gi. A volume gets another size if its storage class allows the
                      expansion, or when its host is replaced.
                    maxLength: 32
                    type: string
                    x-kubernetes-validations:
                    - message: must be a size such as 100Gi
                      rule: isQuantity(self) && quantity(self).isGreaterThan(quantity('0'))
                  storageClassName:
                    description: >-
                      The storage class of new volumes. To move a host to another class, list it in
                      `replace`.
                    nullable: true
                    type: string
                required:
                - size
                type: object
              tlsSecret:
                description: A Secret of type kubernetes.io/tls. With it, the S3 port serves only HTTPS.
                nullable: true
                type: string
              tolerations:
                description: The tolerations of the pods.
                items:
                  properties:
                    effect:
                      type: string
                    key:
                      type: string
                    operator:
                      type: string
                    tolerationSeconds:
                      format: int64
                      type: integer
                    value:
                      type: string
                  type: object
                nullable: true
                type: array
            required:
            - image
            - storage
            type: object
          status:
            description: The state of the cluster, as the operator has last seen it.
            nullable: true
            properties:
              conditions:
                default: []
                description: Ready, Available, Degraded, Progressing and UpgradeFinalized.
                items:
                  properties:
                    lastTransitionTime:
                      format: date-time
                      type: string
                    message:
                      type: string
                    observedGeneration:
                      format: int64
                      type: integer
                    reason:
                      type: string
                    status:
                      type: string
                    type:
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
                x-kubernetes-list-map-keys:
                - type
                x-kubernetes-list-type: map
              hosts:
                default: 0
                description: The number of hosts, including those that are joining or leaving.
                format: uint16
                maximum: 65535.0
                minimum: 0.0
                type: integer
              hostsUp:
                default: 0
                description: The number of hosts that the cluster reports as up.
                format: uint16
                maximum: 65535.0
                minimum: 0.0
                type: integer
              hostsUpdated:
                default: 0
                description: The number of hosts whose pods match the resource.
                format: uint16
                maximum: 65535.0
                minimum: 0.0
                type: integer
              observedGeneration:
                default: 0
                description: The generation of the resource to which this status refers.
                format: int64
                type: integer
            type: object
        required:
        - spec
        title: StriaCluster
        type: object
        x-kubernetes-validations:
        - message: >-
            the name must start with a letter, and have at most 50 letters, digits and
            hyphens
          rule: self.metadata.name.matches('^[a-z]([-a-z0-9]{0,48}[a-z0-9])?$')
    served: true
    storage: true
    subresources:
      scale:
        specReplicasPath: .spec.hosts
        statusReplicasPath: .status.hosts
      status: {}
