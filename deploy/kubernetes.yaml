# Three nodes, for Kubernetes 1.30 or later. They need the secret raft-key: see README.md.
# Pod raft-0 is node 1.

# Gives each pod its name in DNS.
apiVersion: v1
kind: Service
metadata:
  name: raft-nodes
  labels: &labels {app.kubernetes.io/name: raft}
spec:
  clusterIP: None
  # A node becomes ready only after the other nodes have reached it.
  publishNotReadyAddresses: true
  selector: *labels
  ports:
    - {name: raft, port: 7101, targetPort: raft}
---
# Leads HTTP clients to any ready node.
apiVersion: v1
kind: Service
metadata:
  name: raft
  labels: &labels {app.kubernetes.io/name: raft}
spec:
  selector: *labels
  ports:
    - {name: api, port: 8101, targetPort: api}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raft
  labels: &labels {app.kubernetes.io/name: raft}
spec:
  maxUnavailable: 1
  selector: {matchLabels: *labels}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raft
  labels: &labels {app.kubernetes.io/name: raft}
spec:
  # Change this number together with RAFT_CLUSTER.
  replicas: 3
  serviceName: raft-nodes
  # The first pod becomes ready only after the other pods have started.
  podManagementPolicy: Parallel
  # Without `rollingUpdate`, a pod that you delete during a stalled update can return with the old template.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {partition: 0}}
  selector: {matchLabels: *labels}
  template:
    metadata:
      labels: *labels
    spec:
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      # Otherwise the services become variables such as RAFT_PORT, which a program may read as options.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Each pod needs a machine of its own. For a trial on one machine, delete `affinity`.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: *labels}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: *labels}
      initContainers:
        # The data directory must exist. A state machine may keep a database beside it.
        - name: create-directory
          image: &image registry.example/raft-service:1
          command: [mkdir, -p, /var/lib/raft/data]
          volumeMounts:
            - {name: data, mountPath: /var/lib/raft}
          securityContext: &restricted
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          # A limit on the processor would delay heartbeats. Add the size of the state to the memory.
          resources: &resources
            requests: {cpu: 500m, memory: 1Gi}
            limits: {memory: 1Gi}
      containers:
        - name: node
          image: *image
          args:
            - node
            - --auto
            - --data=/var/lib/raft/data
            - --http=0.0.0.0:8101 # With IPv6, use [::]:8101.
            - --http-advertise=$(POD).$(DOMAIN):8101
            - --log-format=json
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: DOMAIN
              value: raft-nodes.$(NAMESPACE).svc.cluster.local
            - name: RAFT_CLUSTER
              value: 1=raft-0.$(DOMAIN):7101,2=raft-1.$(DOMAIN):7101,3=raft-2.$(DOMAIN):7101
            # The key of the node, and of the commands in `kubectl exec`.
            - name: RAFT_TLS
              value: /etc/raft/cluster.key
          ports:
            - {name: raft, containerPort: 7101}
            - {name: api, containerPort: 8101}
          # The probes need no TLS and no token. A node answers them only after it has read its data.
          startupProbe:
            httpGet: {path: /healthz, port: api}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 900
          # This probe passes while the node waits for other nodes, because a restart would not help.
          livenessProbe:
            httpGet: {path: /healthz, port: api}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # This probe holds a rolling update until the node is a member and knows the leader.
          readinessProbe:
            httpGet: {path: /readyz, port: api}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 3
          lifecycle:
            # Lets the service drop the pod before its port closes. Do not run `leave` here: the hook
            # also runs at each restart, and a node that has left does not return by itself.
            preStop:
              sleep: {seconds: 5}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raft}
            - {name: tmp, mountPath: /tmp}
            # Do not use `subPath`, because Kubernetes would not update the file when the secret changes.
            - {name: key, mountPath: /etc/raft, readOnly: true}
          securityContext: *restricted
          resources: *resources
      volumes:
        - {name: tmp, emptyDir: {}}
        - {name: key, secret: {secretName: raft-key, defaultMode: 0440}}
  # The claims outlive their pods, also after the set has shrunk.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
