package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"syscall"

	"github.com/container-storage-interface/spec/lib/go/csi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	registration "k8s.io/kubelet/pkg/apis/pluginregistration/v1"
)

const (
	driverName  = "csi.spiffe.io"
	kubeletRoot = "/var/lib/kubelet"
)

// driver stands in for the CSI driver of SPIRE, under the same name. It gives each pod the directory
// of a Workload API that is named like the pod, or like its service account.
type driver struct {
	csi.UnimplementedIdentityServer
	csi.UnimplementedNodeServer
	registration.UnimplementedRegistrationServer
	directories, endpoint string
}

// serveVolumes serves the driver until an error.
func serveVolumes(directories string) error {
	d := &driver{directories: directories, endpoint: filepath.Join(kubeletRoot, "plugins", driverName, "csi.sock")}
	server := grpc.NewServer()
	csi.RegisterIdentityServer(server, d)
	csi.RegisterNodeServer(server, d)
	registration.RegisterRegistrationServer(server, d)
	failed := make(chan error, 2)
	for _, socket := range []string{
		d.endpoint, filepath.Join(kubeletRoot, "plugins_registry", driverName+"-reg.sock"),
	} {
		if err := os.MkdirAll(filepath.Dir(socket), 0o750); err != nil {
			return err
		}
		listener, err := net.Listen("unix", socket)
		if err != nil {
			return err
		}
		go func() { failed <- server.Serve(listener) }()
	}
	return <-failed
}

func (d *driver) GetInfo(context.Context, *registration.InfoRequest) (*registration.PluginInfo, error) {
	return &registration.PluginInfo{
		Type:              registration.CSIPlugin,
		Name:              driverName,
		Endpoint:          d.endpoint,
		SupportedVersions: []string{"1.0.0"},
	}, nil
}

func (d *driver) NotifyRegistrationStatus(
	context.Context, *registration.RegistrationStatus,
) (*registration.RegistrationStatusResponse, error) {
	return &registration.RegistrationStatusResponse{}, nil
}

func (d *driver) GetPluginInfo(context.Context, *csi.GetPluginInfoRequest) (*csi.GetPluginInfoResponse, error) {
	return &csi.GetPluginInfoResponse{Name: driverName, VendorVersion: "test"}, nil
}

func (d *driver) GetPluginCapabilities(
	context.Context, *csi.GetPluginCapabilitiesRequest,
) (*csi.GetPluginCapabilitiesResponse, error) {
	return &csi.GetPluginCapabilitiesResponse{}, nil
}

func (d *driver) Probe(context.Context, *csi.ProbeRequest) (*csi.ProbeResponse, error) {
	return &csi.ProbeResponse{}, nil
}

func (d *driver) NodeGetInfo(context.Context, *csi.NodeGetInfoRequest) (*csi.NodeGetInfoResponse, error) {
	host, err := os.Hostname()
	return &csi.NodeGetInfoResponse{NodeId: host}, err
}

func (d *driver) NodeGetCapabilities(
	context.Context, *csi.NodeGetCapabilitiesRequest,
) (*csi.NodeGetCapabilitiesResponse, error) {
	return &csi.NodeGetCapabilitiesResponse{}, nil
}

func (d *driver) NodePublishVolume(
	_ context.Context, r *csi.NodePublishVolumeRequest,
) (*csi.NodePublishVolumeResponse, error) {
	pod := r.GetVolumeContext()
	for _, name := range []string{pod["csi.storage.k8s.io/pod.name"], pod["csi.storage.k8s.io/serviceAccount.name"]} {
		source := filepath.Join(d.directories, name)
		if _, err := os.Stat(source); err != nil {
			continue
		}
		err := errors.Join(os.MkdirAll(r.GetTargetPath(), 0o755),
			syscall.Mount(source, r.GetTargetPath(), "", syscall.MS_BIND, ""),
			syscall.Mount("", r.GetTargetPath(), "", syscall.MS_BIND|syscall.MS_REMOUNT|syscall.MS_RDONLY, ""))
		if err != nil {
			return nil, status.Error(codes.Internal, fmt.Sprintf("%s: %v", source, err))
		}
		return &csi.NodePublishVolumeResponse{}, nil
	}
	return nil, status.Error(codes.NotFound, "this pod has no identity")
}

func (d *driver) NodeUnpublishVolume(
	_ context.Context, r *csi.NodeUnpublishVolumeRequest,
) (*csi.NodeUnpublishVolumeResponse, error) {
	if err := syscall.Unmount(r.GetTargetPath(), syscall.MNT_DETACH); err != nil && err != syscall.EINVAL &&
		err != syscall.ENOENT {
		return nil, status.Error(codes.Internal, err.Error())
	}
	return &csi.NodeUnpublishVolumeResponse{}, os.RemoveAll(r.GetTargetPath())
}
