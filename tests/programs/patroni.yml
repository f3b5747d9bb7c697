scope: demo
name: $name
consul:
  host: $front
restapi:
  listen: 127.0.0.1:$api_port
  connect_address: 127.0.0.1:$api_port
bootstrap:
  dcs:
    ttl: $ttl_s
    loop_wait: 2
    retry_timeout: 8
    synchronous_mode: true
    synchronous_mode_strict: true
    postgresql:
      use_pg_rewind: true
  initdb:
    - data-checksums
postgresql:
  listen: 127.0.0.1:$port
  connect_address: 127.0.0.1:$port
  data_dir: $directory/data
  bin_dir: $bin_dir
  pgpass: $directory/pgpass
  authentication:
    superuser: {username: postgres, password: "$password"}
    replication: {username: replicator, password: "$password"}
  pg_hba:
    - local all postgres peer
    - host all all 127.0.0.1/32 scram-sha-256
    - host replication replicator 127.0.0.1/32 scram-sha-256
  parameters:
    unix_socket_directories: ""
watchdog:
  mode: "off"
