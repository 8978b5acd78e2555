package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"strings"

	"github.com/urfave/cli/v2"

	"github.com/spike-ha/spike-ha/client/objects"
)

func tenantFlag(defaultText string) cli.Flag {
	return &cli.StringFlag{Name: "tenant", Usage: "`NAME` of the tenant that owns the bucket", DefaultText: defaultText}
}

func objectBucketCommand() *cli.Command {
	return &cli.Command{Name: "bucket", Usage: "create and show buckets", Subcommands: []*cli.Command{
		{
			Name:      "create",
			Usage:     "create a bucket; its countries and class cannot change later",
			ArgsUsage: "BUCKET",
			Action:    createBucket,
			Flags: []cli.Flag{
				gatewayFlag(), tenantFlag("yours"),
				&cli.StringFlag{
					Name:        "countries",
					Usage:       "region lock: `CODES` of the countries that may hold it, such as DE,CH",
					DefaultText: "those of your grant",
				},
				&cli.StringFlag{
					Name:        "class",
					Usage:       "least storage `CLASS`: ONEZONE_IA (2 copies), STANDARD (3) or STANDARD_IA (5)",
					DefaultText: "that of your grant",
				},
			},
		},
		{
			Name:      "show",
			Usage:     "show the region lock, the class and the usage of a bucket",
			ArgsUsage: "BUCKET",
			Action:    showBucket,
			Flags:     []cli.Flag{gatewayFlag(), tenantFlag("yours")},
		},
		{
			Name:   "list",
			Usage:  "list buckets with their region locks, classes and usage",
			Action: listBuckets,
			Flags:  []cli.Flag{gatewayFlag(), tenantFlag("yours; all for an operator")},
		},
	}}
}

func objectLocateCommand() *cli.Command {
	return &cli.Command{
		Name:      "locate",
		Usage:     "show which stores hold the copies of an object",
		ArgsUsage: "s3://BUCKET/KEY",
		Action:    locateObject,
		Flags: []cli.Flag{
			gatewayFlag(), tenantFlag("yours"),
			&cli.StringFlag{Name: "version-id", Usage: "`ID` of a version", DefaultText: "the latest"},
		},
	}
}

// bucketArgument returns the bucket that the command names, with or without s3://, and the key that follows it.
func bucketArgument(c *cli.Context, wantsKey bool) (name objects.BucketName, key string, err error) {
	if err := checkArgCount(c, 1, 1); err != nil {
		return name, "", err
	}
	name.Tenant = c.String("tenant")
	name.Bucket, key, _ = strings.Cut(strings.TrimPrefix(c.Args().First(), "s3://"), "/")
	if name.Bucket == "" || wantsKey != (key != "") {
		return name, "", usageErrorf("the argument must have the form %s", c.Command.ArgsUsage)
	}
	return name, key, nil
}

func createBucket(c *cli.Context) error {
	name, _, err := bucketArgument(c, false)
	if err != nil {
		return err
	}
	r := objects.CreateBucketRequest{BucketName: name, Countries: c.String("countries"), Class: c.String("class")}
	return withGatewayClient(c, func(ctx context.Context, gateway *objects.Client) error {
		b, err := gateway.CreateBucket(ctx, r)
		if err != nil {
			return err
		}
		return printResult(c, b, func(w io.Writer) { printBuckets(w, b) })
	})
}

func showBucket(c *cli.Context) error {
	name, _, err := bucketArgument(c, false)
	if err != nil {
		return err
	}
	return withGatewayClient(c, func(ctx context.Context, gateway *objects.Client) error {
		b, err := gateway.Bucket(ctx, name)
		if err != nil {
			return err
		}
		return printResult(c, b, func(w io.Writer) { printBuckets(w, b) })
	})
}

func listBuckets(c *cli.Context) error {
	return withGatewayClient(c, func(ctx context.Context, gateway *objects.Client) error {
		all := objects.BucketPage{Buckets: []objects.Bucket{}}
		for r := (objects.ListBucketsRequest{Tenant: c.String("tenant")}); ; {
			page, err := gateway.ListBuckets(ctx, r)
			if err != nil {
				return err
			}
			if all.Buckets = append(all.Buckets, page.Buckets...); !page.HasMore || len(page.Buckets) == 0 {
				return printResult(c, all, func(w io.Writer) { printBuckets(w, all.Buckets...) })
			}
			r.After = page.Buckets[len(page.Buckets)-1].BucketName
		}
	})
}

func printBuckets(w io.Writer, buckets ...objects.Bucket) {
	rows := [][]string{{"TENANT", "BUCKET", "COUNTRIES", "CLASS", "COPIES", "VERSIONING", "OBJECTS", "SIZE"}}
	for _, b := range buckets {
		rows = append(rows, []string{
			b.Tenant, b.Bucket, cmp.Or(b.Countries, "any"), b.Class, fmt.Sprint(b.Copies),
			strings.ToLower(cmp.Or(b.Versioning, "off")), fmt.Sprint(b.Objects), formatBytes(uint64(b.Bytes)),
		})
	}
	printTable(w, rows...)
}

func locateObject(c *cli.Context) error {
	name, key, err := bucketArgument(c, true)
	if err != nil {
		return err
	}
	return withGatewayClient(c, func(ctx context.Context, gateway *objects.Client) error {
		o, err := gateway.Locate(ctx, objects.LocateRequest{
			BucketName: name,
			Key:        key,
			Version:    c.String("version-id"),
		})
		if err != nil {
			return err
		}
		return printResult(c, o, func(w io.Writer) { printObjectLocation(w, o) })
	})
}

func printObjectLocation(w io.Writer, o objects.ObjectLocation) {
	fmt.Fprintf(w, "Version %s: %s, class %s, countries: %s\n\n", o.Version, formatBytes(uint64(o.Size)), o.Class,
		cmp.Or(o.Countries, "any"))
	if o.Blobs == 0 {
		fmt.Fprintln(w, "The object is empty, so only the catalog and its backup have it.")
		return
	}
	rows := [][]string{{"STORE", "STATE", "PROVIDER", "REGION", "COUNTRY", "BLOBS"}}
	for _, s := range o.Backends {
		rows = append(rows, []string{
			s.Name, s.State, s.Provider, s.Region, s.Country, fmt.Sprintf("%d of %d", s.Blobs, o.Blobs),
		})
	}
	printTable(w, rows...)
	if o.BlobsInRepair > 0 {
		fmt.Fprintln(w, "\nBlobs that lack a copy, and wait for their repair:", o.BlobsInRepair)
	}
	if o.LostBlobs > 0 {
		fmt.Fprintln(w, "\nLOST: blobs without a good copy in any store:", o.LostBlobs)
	}
}
