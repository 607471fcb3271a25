# An agent on every node: it announces the pods of its node, and leads the node's pods to every service of the
# agents' cluster. Needs rbac.yaml, and the Secret `sidecar` that docs/integrations/kubernetes.md creates.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: sidecar
  namespace: sidecar
spec:
  selector:
    matchLabels: { app: sidecar }
  template:
    metadata:
      labels: { app: sidecar }
    spec:
      serviceAccountName: sidecar
      # Gossip and the well-known address are the node's, not a pod's.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      tolerations:
        - operator: Exists
      containers:
        - name: sidecar
          # An image with the program in it; see docs/integrations/kubernetes.md.
          image: registry.example.com/sidecar:0.10.0
          env:
            # The line of `sidecar join-token`. For a cluster in plain text, set SIDECAR_SEEDS instead.
            - name: SIDECAR_JOIN
              valueFrom: { secretKeyRef: { name: sidecar, key: SIDECAR_JOIN } }
            - { name: SIDECAR_DISCOVERY, value: kubernetes_api }
            - { name: K8S_NAMESPACE, value: default }
            # The agent is about to be replaced, not the node.
            - { name: SIDECAR_LEAVE_ON_STOP, value: "false" }
            - name: SIDECAR_NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: SIDECAR_ADVERTISE_IP
              valueFrom: { fieldRef: { fieldPath: status.hostIP } }
          securityContext:
            capabilities:
              drop: [ALL]
              # For the address 192.168.168.168 on the node's loopback interface, and ports there that take no number from the node.
              add: [NET_ADMIN, BPF, NET_BIND_SERVICE]
          readinessProbe:
            httpGet: { path: /ready, port: 7777 }
            periodSeconds: 2
          livenessProbe:
            httpGet: { path: /health, port: 7777 }
            initialDelaySeconds: 10
          resources:
            requests: { cpu: 20m, memory: 32Mi }
            limits: { memory: 256Mi }
          volumeMounts:
            - { name: state, mountPath: /var/lib/sidecar }
      volumes:
        - name: state
          hostPath: { path: /var/lib/sidecar, type: DirectoryOrCreate }
