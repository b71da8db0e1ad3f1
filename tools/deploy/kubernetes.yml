# Three gateways per cell, for Kubernetes 1.30 or later. etc/docs/measurements.md says how this file was checked.
# Set the image, the cells and ZK_CLIENT_LOCAL_CELL, and then run:
#
#   kubectl create secret tls zkcells-tls --cert gateway.pem --key gateway.key
#   kubectl create secret generic zkcells-login --from-file passwords
#   for cell in nyc sjc; do sed "s/mycell/$cell/" tools/deploy/kubernetes.yml | kubectl apply -f -; done
#
# A pod has only one readiness probe, so each cell port has its own pods and service. All pods serve the read port.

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
  name: zkcells-mycell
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
      app.kubernetes.io/instance: mycell
  template:
    metadata:
      labels:
        app.kubernetes.io/name: zkcells
        app.kubernetes.io/instance: mycell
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
                  app.kubernetes.io/instance: mycell
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: zkcells
              app.kubernetes.io/instance: mycell
      containers:
        - name: gateway
          image: zkcells:0.4.0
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
            # The gateway_port of each cell, under the name of the cell.
            - { name: nyc, containerPort: 2182 }
            - { name: sjc, containerPort: 2183 }
            - { name: https, containerPort: 8443 }
            - { name: metrics, containerPort: 9090 }
          readinessProbe:
            httpGet: { path: "/readyz?cell=mycell", port: metrics, scheme: HTTPS }
            # Clients must reach another gateway within their session timeout.
            periodSeconds: 1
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
  ports:
    - { name: read, port: 2181, targetPort: read }
    - { name: https, port: 443, targetPort: https }
---
# The cell port, for writes and locks.
apiVersion: v1
kind: Service
metadata:
  name: zkcells-mycell
spec:
  selector:
    app.kubernetes.io/name: zkcells
    app.kubernetes.io/instance: mycell
  ports:
    - { name: cell, port: 2181, targetPort: mycell }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: zkcells-mycell
spec:
  maxUnavailable: 1
  # Otherwise an outage of the cell would block the draining of nodes.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: zkcells
      app.kubernetes.io/instance: mycell
