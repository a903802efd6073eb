# A cluster of three brokers on an object store. Set the image and --store, and create the three secrets, as described
# in broker/docs/operations/kubernetes.md. That page also lists what has been tested.

# Gives each broker the DNS name that it advertises.
apiVersion: v1
kind: Service
metadata:
  name: logmill-brokers
  labels: {app.kubernetes.io/name: logmill}
spec:
  clusterIP: None
  # Brokers connect to each other on the QUIC port, also before they are ready and while they stop.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: logmill}
  ports:
    - {name: quic, port: 7460, targetPort: quic, protocol: UDP}
    - {name: http, port: 7461, targetPort: http, protocol: TCP}
    - {name: kafka, port: 7462, targetPort: kafka, protocol: TCP}
---
# The address for clients. Kafka and QUIC clients bootstrap here, and then connect to the advertised names.
apiVersion: v1
kind: Service
metadata:
  name: logmill
  labels: {app.kubernetes.io/name: logmill}
spec:
  selector: {app.kubernetes.io/name: logmill}
  ports:
    - {name: quic, port: 7460, targetPort: quic, protocol: UDP}
    - {name: http, port: 7461, targetPort: http, protocol: TCP}
    - {name: kafka, port: 7462, targetPort: kafka, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: logmill
  labels: {app.kubernetes.io/name: logmill}
spec:
  maxUnavailable: 1
  # An outage of the store makes all brokers unready, which must not block node drains.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: logmill}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: logmill
  labels: {app.kubernetes.io/name: logmill}
spec:
  replicas: 3
  serviceName: logmill-brokers
  # An unready broker must not keep the others from starting.
  podManagementPolicy: Parallel
  # A rolling update could mix two minor releases, which a cluster does not allow.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app.kubernetes.io/name: logmill}
  template:
    metadata:
      labels: {app.kubernetes.io/name: logmill}
    spec:
      # Covers the preStop hook, and the 15 seconds in which a broker hands off its shards and exits.
      terminationGracePeriodSeconds: 30
      automountServiceAccountToken: false
      enableServiceLinks: false
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app.kubernetes.io/name: logmill}
        # Only a preference, since not all clusters have zones.
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: logmill}
      securityContext:
        runAsNonRoot: true
        runAsUser: 746
        runAsGroup: 746
        fsGroup: 746
        # Otherwise, each mount would open the broker's private files to the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: broker
          image: registry.example.com/logmill:VERSION
          args:
            - serve
            - --store=s3://my-bucket/logmill
            # At least one for each broker. Changing it later needs a restore: broker/docs/operations/growth.md.
            - --shards=3
            - --data=/var/lib/logmill
            - --listen=0.0.0.0:7460
            - --http=0.0.0.0:7461
            - --kafka=0.0.0.0:7462
            - --advertise=$(POD_NAME).logmill-brokers.$(POD_NAMESPACE).svc
            - --tls-cert=/etc/logmill/broker.pem
            - --tls-key=/etc/logmill/broker.key
            - --token-file=/etc/logmill/tokens
            - --secrets-key=/etc/logmill/secrets.key
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
          # The store's variables, which docs/operations/object-stores.md lists.
          envFrom:
            - secretRef: {name: logmill-store}
          ports:
            - {name: quic, containerPort: 7460, protocol: UDP}
            - {name: http, containerPort: 7461, protocol: TCP}
            - {name: kafka, containerPort: 7462, protocol: TCP}
          # The HTTP port opens once the broker has reached the store, and has finished any --restore-from.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          # Not /readyz, because a restart does not help when the store is unavailable.
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          lifecycle:
            # Keeps serving until the nodes have removed this pod from the clients' Service.
            preStop:
              exec:
                command: [sleep, "5"]
          # For one shard with 20 lanes, since any broker may become its owner. There is no CPU limit, because
          # throttling delays heartbeats.
          resources:
            requests: {cpu: "2", memory: 6Gi}
            limits: {memory: 6Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /var/lib/logmill}
            - {name: secrets, mountPath: /etc/logmill, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secrets
          projected:
            # 0440 in octal. Root owns the files, and the broker reads them through fsGroup. It rejects keys with the
            # default mode, 0644.
            defaultMode: 288
            sources:
              - secret:
                  name: logmill-tls
                  items:
                    - {key: tls.crt, path: broker.pem}
                    - {key: tls.key, path: broker.key}
              - secret:
                  name: logmill-keys
                  items:
                    - {key: tokens, path: tokens}
                    - {key: secrets.key, path: secrets.key}
        - name: tmp
          emptyDir: {}
  # The broker's ID and caches. The log is in the store.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
