module keys

go 1.26.0

require (
	golang.org/x/sync v0.25.0
	unibus v0.0.0
)

require (
	filippo.io/edwards25519 v1.2.0 // indirect
	github.com/robfig/cron/v3 v3.0.1 // indirect
	go.mau.fi/util v0.11.1 // indirect
	golang.org/x/crypto v0.62.0 // indirect
	golang.org/x/net v0.65.0 // indirect
	golang.org/x/sys v0.51.0 // indirect
	golang.org/x/text v0.45.0 // indirect
	google.golang.org/genproto/googleapis/rpc v0.0.0-20260817212433-ac3dfec99bb1 // indirect
	google.golang.org/grpc v1.85.0 // indirect
	google.golang.org/protobuf v1.36.12 // indirect
	maunium.net/go/mautrix v0.33.0 // indirect
)

replace unibus => ../../../client/go
