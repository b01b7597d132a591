# An application with the proxy as a sidecar, for the Helm release `raftkv` in the namespace `default`.
# Replace both images. A sidecar container needs Kubernetes 1.29 or later.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: app}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: app
        # With serviceMonitor.proxyNamespaces, the chart has Prometheus scrape pods with these labels.
        raftkv/release: raftkv
        raftkv/namespace: default
    spec:
      initContainers:
        - name: raftkv-proxy
          image: raftkv
          # This makes it a sidecar, which starts before the application and stops after it.
          restartPolicy: Always
          command: [raftkvd, proxy]
          env:
            # Name the pods and not the service, because the proxy checks each node separately.
            - name: RAFTKV_PROXY_NODES
              value: "raftkv-0.raftkv-headless.default.svc.cluster.local,\
                raftkv-1.raftkv-headless.default.svc.cluster.local,\
                raftkv-2.raftkv-headless.default.svc.cluster.local"
            # The kubelet probes the pod's address. Use "[::]:7300" on an IPv6 network.
            - {name: RAFTKV_PROXY_HTTP, value: "0.0.0.0:7300"}
            # This login only discovers members. The application logs in by itself.
            - {name: RAFTKV_PASSWORD_FILE, value: /etc/raftkv/auth/password}
            # If the nodes' client port has TLS, also mount ca.crt:
            # - {name: RAFTKV_CACERT, value: /etc/raftkv/tls/ca.crt}
          volumeMounts:
            - {name: raftkv-password, mountPath: /etc/raftkv/auth, readOnly: true}
          ports:
            - {name: proxy-http, containerPort: 7300}
          # A readiness probe on /readyz would make every application pod unready during an outage.
          startupProbe:
            httpGet: {path: /healthz, port: 7300}
            periodSeconds: 1
            failureThreshold: 30
          livenessProbe:
            httpGet: {path: /healthz, port: 7300}
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: 100m, memory: 64Mi}
            # Keep this above --max-buffer, which is 512 MiB by default.
            limits: {memory: 768Mi}
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
      containers:
        - name: app
          image: my-application
          env:
            - name: REDIS_PASSWORD
              valueFrom: {secretKeyRef: {name: raftkv-password, key: password}}
            - {name: REDIS_URL, value: "redis://default:$(REDIS_PASSWORD)@127.0.0.1:6379"}
      volumes:
        # The Secret that the chart generates, or the one in auth.existingSecret.
        - {name: raftkv-password, secret: {secretName: raftkv-password}}
