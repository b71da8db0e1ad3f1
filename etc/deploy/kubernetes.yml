# Three gateways, for Kubernetes 1.30 or later. etc/docs/compatibility.md says how this file was checked.
# Set the image and the cells, and then run:
#
#   kubectl create secret tls zkcells-tls --cert gateway.pem --key gateway.key
#   kubectl create secret generic zkcells-login --from-file passwords
#   kubectl apply -f etc/deploy/kubernetes.yml

apiVersion: v1
kind: ConfigMap
metadata:
  name: zkcells
data:
  zk_client.json: |
    {
      "nyc": {
        "addrs": "zk1.nyc.example.com:2181,zk2.nyc.example.com:2181,zk3.nyc.example.com:2181",
        "gateway_port": 2182
      },
      "sjc": {
        "addrs": "zk1.sjc.example.com:2181,zk2.sjc.example.com:2181,zk3.sjc.example.com:2181",
        "gateway_port": 2183
      }
    }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: zkcells
spec:
  replicas: 3
  # The clients of one gateway settle before the next gateway stops.
  minReadySeconds: 10
  strategy:
    rollingUpdate:
      # With one gateway per node, a fourth pod would need a fourth node.
      maxSurge: 0
      maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: zkcells
  template:
    metadata:
      labels:
        app.kubernetes.io/name: zkcells
    spec:
      automountServiceAccountToken: false
      # A service called `zk` would otherwise add variables that start with ZK_.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: zkcells
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: zkcells
      containers:
        - name: gateway
          image: zkcells:0.1.0
          args: [
            "gateway",
            "--log-format=json",
            "--address=0.0.0.0",
            "--port=2181",
            "--http=0.0.0.0:8443",
            "--metrics=0.0.0.0:9090",
            "--listen-cert=/etc/zkcells/tls/tls.crt",
            "--listen-key=/etc/zkcells/tls/tls.key",
            "--http-password-file=/etc/zkcells/login/passwords",
            "--allow-host=zkcells",
            "--allow-host=zkcells.$(NAMESPACE).svc",
            "--allow-host=zkcells.$(NAMESPACE).svc.cluster.local"
          ]
          env:
            # The cell that /zk/local stands for. A pod's host name does not reveal it.
            - { name: ZK_CLIENT_LOCAL_CELL, value: nyc }
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
          ports:
            - { name: read, containerPort: 2181 }
            - { name: nyc, containerPort: 2182 }
            - { name: sjc, containerPort: 2183 }
            - { name: https, containerPort: 8443 }
            - { name: metrics, containerPort: 9090 }
          readinessProbe:
            httpGet: { path: /readyz, port: metrics, scheme: HTTPS }
            periodSeconds: 5
            timeoutSeconds: 3
          # Not /readyz: a restart does not help when the cells are down, and it empties the cache.
          livenessProbe:
            httpGet: { path: /healthz, port: metrics, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            # The service stops sending new connections before the ports close.
            preStop:
              sleep: { seconds: 5 }
          # A starting point, not a measurement. A CPU limit would delay pings.
          resources:
            requests: { cpu: 500m, memory: 512Mi }
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - { name: cells, mountPath: /etc/zookeeper, readOnly: true }
            - { name: tls, mountPath: /etc/zkcells/tls, readOnly: true }
            - { name: login, mountPath: /etc/zkcells/login, readOnly: true }
      volumes:
        - name: cells
          configMap: { name: zkcells }
        # 288 is the mode 0440.
        - name: tls
          secret: { secretName: zkcells-tls, defaultMode: 288 }
        - name: login
          secret: { secretName: zkcells-login, defaultMode: 288 }
---
apiVersion: v1
kind: Service
metadata:
  name: zkcells
spec:
  selector:
    app.kubernetes.io/name: zkcells
  # The read port, and the gateway_port of each cell, for writes and locks.
  ports:
    - { name: read, port: 2181, targetPort: read }
    - { name: nyc, port: 2182, targetPort: nyc }
    - { name: sjc, port: 2183, targetPort: sjc }
    - { name: https, port: 443, targetPort: https }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: zkcells
spec:
  maxUnavailable: 1
  # Otherwise an outage of all cells would block the draining of nodes.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: zkcells
