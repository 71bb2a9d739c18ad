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
    - FIELD_NO_DELETE_UNLESS_NAME_RESERVED
    - FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED
  except:
    # A field may go if its number and name are reserved.
    - FIELD_NO_DELETE
  ignore_only:
    # The changelog names what this release has removed.
    FILE_NO_DELETE:
      - proto/proto/unibus/v1/enrollment.proto
    RPC_NO_DELETE: &removed
      - proto/proto/unibus/v1/cluster.proto
      - proto/proto/unibus/v1/policy.proto
      - proto/proto/unibus/v1/restore.proto
      - proto/proto/unibus/v1/trust.proto
      - proto/proto/unibus/v1/user.proto
    MESSAGE_NO_DELETE: *removed
    SERVICE_NO_DELETE: *removed
    # Room.id_window_ms has the number of ids_reach_ms, from which the last release's gate reads the same time.
    FIELD_SAME_NAME: &renamed
      - proto/proto/unibus/v1/room.proto
    FIELD_SAME_JSON_NAME: *renamed
    # With the default name, which the last release has, protoc cannot generate Java at all.
    FILE_SAME_JAVA_OUTER_CLASSNAME:
      - proto/proto/unibus/v1/restore.proto
