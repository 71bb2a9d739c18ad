# `buf lint` and `buf breaking` (.ci/proto). The baseline is the last release.
version: v2
modules:
  - path: proto/proto
lint:
  use:
    - STANDARD
    - COMMENTS
  ignore_only:
    # Publish and PublishStream share their messages.
    RPC_REQUEST_RESPONSE_UNIQUE:
      - proto/proto/unibus/v1/message.proto
    RPC_REQUEST_STANDARD_NAME:
      - proto/proto/unibus/v1/message.proto
    RPC_RESPONSE_STANDARD_NAME:
      - proto/proto/unibus/v1/message.proto
breaking:
  use:
    - FILE
  ignore_only:
    # With the default name, which the last release has, protoc cannot generate Java at all.
    FILE_SAME_JAVA_OUTER_CLASSNAME:
      - proto/proto/unibus/v1/restore.proto
