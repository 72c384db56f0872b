container:
  image:
    fullImageName: registry.example.com/natterjack:0.2.0
  resources:
    requests: { cpu: "2", memory: 4Gi }
    limits: { memory: 4Gi }
  env:
    ADMIN_PASSWORD:
      valueFrom: { secretKeyRef: { name: nats-passwords, key: admin } }
    APP_PASSWORD:
      valueFrom: { secretKeyRef: { name: nats-passwords, key: app } }
config:
  cluster:
    enabled: true
    replicas: 3
    routeURLs: { user: route, password: change-me }
  jetstream:
    enabled: true
    fileStore:
      pvc: { size: 20Gi }
      maxSize: 16Gi
  merge:
    system_account: SYS
    accounts:
      SYS:
        users: [ { user: admin, password: << $ADMIN_PASSWORD >> } ]
      APP:
        jetstream: enabled
        users: [ { user: app, password: << $APP_PASSWORD >> } ]
podTemplate:
  topologySpreadConstraints:
    kubernetes.io/hostname: { maxSkew: 1, whenUnsatisfiable: DoNotSchedule }
